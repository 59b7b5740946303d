//! Remembers the latest comparisons of addresses, because a platform sends the same list every second.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use slotkeeper_core::domain::{Address, ClusterId};
use tokio::time::Instant;

use super::{Match, Question, Relation};

const ENTRIES_MAX: usize = 32;
/// Short, because the IP address of a pod can pass to another one.
const REUSE_TIME: Duration = Duration::from_secs(10);
/// Fewer addresses are cheap to look up, and a person who has corrected a DNS record expects it to count at once.
const REUSED_ADDRESSES_MIN: usize = 100;

/// The latest comparisons on this member, newest first.
#[derive(Default)]
pub(in crate::controller::nodes) struct RecentMatches(Mutex<VecDeque<Entry>>);

struct Entry {
    at: Instant,
    cluster: ClusterId,
    question: Question,
    matches: Vec<Match>,
}

impl RecentMatches {
    /// Returns the answer to an equal question, if it was costly and is recent.
    pub(super) fn find(&self, cluster: &ClusterId, question: &Question) -> Option<Vec<Match>> {
        if question.new.len() + question.known.len() < REUSED_ADDRESSES_MIN {
            return None;
        }
        let entries = self.0.lock();
        let entry = entries.iter().find(|entry| entry.cluster == *cluster && entry.question == *question)?;
        (entry.at.elapsed() < REUSE_TIME).then(|| entry.matches.clone())
    }

    /// Returns the server that `address` was last found to be.
    pub(super) fn find_server(&self, cluster: &ClusterId, address: &Address) -> Option<Address> {
        let entries = self.0.lock();
        let mut matches = entries.iter().filter(|entry| entry.cluster == *cluster).flat_map(|entry| &entry.matches);
        let found = matches.find(|found| found.address == *address)?;
        (found.relation == Relation::Same).then(|| found.other.clone())
    }

    pub(super) fn insert(&self, cluster: &ClusterId, question: Question, matches: Vec<Match>) {
        let mut entries = self.0.lock();
        entries.retain(|entry| entry.cluster != *cluster || entry.question != question);
        entries.push_front(Entry { at: Instant::now(), cluster: cluster.clone(), question, matches });
        entries.truncate(ENTRIES_MAX);
    }
}
