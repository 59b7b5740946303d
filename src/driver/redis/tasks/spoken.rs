//! Which servers move slots by themselves, and in which way.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use tokio::time::sleep;

use super::super::advice;
use super::super::atomic::Dialect;
use super::super::links::Links;
use super::super::method::parse_dialect;
use super::super::sight::{Fault, Sight, primary};
use super::super::value::command;
use super::withdraw::end_failed_exports;
use super::{PATIENCE, PAUSE};
use crate::domain::{Slot, TopologyShard};
use crate::driver::Job;

/// Servers whose words are remembered.
const SPOKEN_MAX: usize = 4096;

/// Which way each process speaks, so that it is asked once, and each node did the last time.
#[derive(Debug, Default)]
pub(in super::super) struct Spoken(Mutex<BTreeMap<String, Option<Dialect>>>);

impl Spoken {
    /// How both ends move slots by themselves, in the same way; none when they do not, or when one of them has one of these open:
    /// what was begun in the classic way is ended in it. An end that starts anew is waited for, and not given its slots key by key. None
    /// as well when that takes too long: the classic way finds out how the slots are.
    pub(in super::super) async fn dialect(
        &self,
        links: &Links,
        job: &Job,
        ends: (&TopologyShard, &TopologyShard),
        slots: &[Slot],
    ) -> Option<Dialect> {
        let since = links.silent_since(&ends.0.primary).min(links.silent_since(&ends.1.primary));
        loop {
            job.lease.held().await;
            match self.common(links, job, ends, slots).await {
                Ok(dialect) => {
                    job.waits.say(job.action.id, None);
                    return dialect;
                }
                Err(Fault::Passing(why)) if since.elapsed() < PATIENCE => advice::tell(job, since, || why),
                Err(_) => return None,
            }
            sleep((since.elapsed() / 4).clamp(PAUSE.0, PAUSE.1)).await;
        }
    }

    /// The same at this moment. Where an end does not answer, what it spoke the last time.
    async fn common(
        &self,
        links: &Links,
        job: &Job,
        (from, to): (&TopologyShard, &TopologyShard),
        slots: &[Slot],
    ) -> Result<Option<Dialect>, Fault> {
        let looks = futures::join!(
            primary(links, Some(&job.cluster), from, &from.primary.id, &[]),
            primary(links, Some(&job.cluster), to, &to.primary.id, &[])
        );
        if let (Ok(source), Ok(target)) = &looks
            && !source.knows(to)
            && !target.knows(from)
        {
            // One was removed: the classic way tells what becomes of the slots.
            return Ok(None);
        }
        let is_open = |end: &Sight| {
            end.view
                .myself()
                .is_some_and(|myself| myself.open.iter().any(|open| slots.binary_search(&open.slot).is_ok()))
        };
        if [&looks.0, &looks.1].into_iter().flatten().any(is_open) {
            if let Ok(source) = &looks.0
                && self.ask(links, job, source).await? == Some(Dialect::Redis)
            {
                // What was tried before is in the way of it.
                end_failed_exports(links, job, &source.node, slots).await?;
            }
            return Ok(None);
        }
        let spoken = futures::join!(self.of(links, job, (from, looks.0)), self.of(links, job, (to, looks.1)));
        if [&spoken.0, &spoken.1].into_iter().any(|speaks| *speaks == Ok(None)) {
            return Ok(None);
        }
        let (here, there) = (spoken.0?, spoken.1?);
        Ok(here.filter(|_| here == there))
    }

    /// What an end speaks, or spoke the last time.
    pub(super) async fn of(
        &self,
        links: &Links,
        job: &Job,
        (end, look): (&TopologyShard, Result<Sight, Fault>),
    ) -> Result<Option<Dialect>, Fault> {
        let node = end.primary.id.as_str();
        let asked = match look {
            Ok(sight) => self.ask(links, job, &sight).await,
            Err(fault) => Err(fault),
        };
        if let Ok(speaks) = asked {
            self.keep(node, speaks);
        }
        asked.or_else(|fault| self.locked().get(node).copied().ok_or(fault))
    }

    /// What a server's `CLUSTER HELP` tells that it can do.
    async fn ask(&self, links: &Links, job: &Job, at: &Sight) -> Result<Option<Dialect>, Fault> {
        if let Some(known) = self.locked().get(&at.run_id) {
            return Ok(*known);
        }
        let link = links.shared(&job.cluster, &at.node).await?;
        let Ok(help) = link.ask(&command(&["CLUSTER", "HELP"]), link.timeout()).await? else { return Ok(None) };
        let dialect = parse_dialect(&help);
        self.keep(&at.run_id, dialect);
        Ok(dialect)
    }

    fn keep(&self, whose: &str, dialect: Option<Dialect>) {
        let mut spoken = self.locked();
        if spoken.len() >= SPOKEN_MAX {
            spoken.clear();
        }
        spoken.insert(whose.to_owned(), dialect);
    }

    fn locked(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Option<Dialect>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
