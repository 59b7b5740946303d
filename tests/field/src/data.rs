//! Writes and reads all records directly on the servers.

use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value as Json;
use slotkeeper_test_support::redis::resp::Reply;

use crate::deployment::Deployment;
use crate::judge::SETTLE_TIMEOUT;
use crate::layout::Layout;
use crate::network::Host;
use crate::process::retry;
use crate::records::{Action, Call, Record};

pub fn load(deployment: &Deployment, layout: &Layout, records: &[Record]) -> Result<()> {
    for shard in &layout.shards {
        let own = records.iter().filter(|record| shard.slots.contains(&record.slot));
        let commands: Vec<_> = own.map(Record::format_creation).collect();
        // `min-replicas-to-write` counts a replica only after its first acknowledgement.
        retry(SETTLE_TIMEOUT, || pipeline(deployment, shard.primary(), &commands))?;
    }
    Ok(())
}

/// Ends the history of each record with a read on its primary. Fails if a replica has another value, except
/// for a lost key in one of the slots with reported `leftovers`.
pub fn read_all(
    deployment: &Deployment,
    layout: &Layout,
    records: &mut [&mut Record],
    leftovers: &[u16],
) -> Result<()> {
    for shard in &layout.shards {
        let own: Vec<_> = records.iter_mut().filter(|record| shard.slots.contains(&record.slot)).collect();
        let commands: Vec<_> = own.iter().map(|record| record.format_command(Action::Read)).collect();
        let started = Instant::now();
        let replies = pipeline(deployment, shard.primary(), &commands)?;
        let period = started..Instant::now();
        for &replica in shard.replicas() {
            retry(SETTLE_TIMEOUT, || {
                let copies = pipeline(deployment, replica, &commands)?;
                for ((record, reply), copy) in own.iter().zip(&replies).zip(&copies) {
                    let is_leftover = leftovers.contains(&record.slot) && record.is_missing(reply)?;
                    ensure!(
                        copy == reply || is_leftover,
                        "{record} is {copy} on {replica}, but {reply} on its primary"
                    );
                }
                Ok(())
            })?;
        }
        for (record, reply) in own.into_iter().zip(replies) {
            let period = period.clone();
            record.calls.push(Call { action: Action::Read, result: Ok(reply), unanswered_attempts: 0, period });
        }
    }
    Ok(())
}

/// Sends commands whose words are separated by spaces to a primary or a replica. Fails on an error reply.
pub fn pipeline(deployment: &Deployment, host: Host, commands: &[String]) -> Result<Vec<Json>> {
    let mut connection = deployment.connect(host)?;
    connection.call(&["READONLY"])?;
    let words: Vec<Vec<_>> = commands.iter().map(|command| command.split(' ').collect()).collect();
    connection.send(&words.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
    let receive = |command| {
        let reply = connection.receive().with_context(|| format!("{host} did not answer"))?;
        convert(reply).with_context(|| format!("{host} refused {command}"))
    };
    commands.iter().map(receive).collect()
}

/// Returns a reply as the applications' programs print it.
fn convert(reply: Reply) -> Result<Json> {
    Ok(match reply {
        Reply::Error(error) => bail!(error),
        Reply::Nil => Json::Null,
        Reply::Number(number) => number.into(),
        Reply::Array(items) => items.into_iter().map(convert).collect::<Result<_>>()?,
        Reply::Simple(_) | Reply::Bulk(_) => reply.text().into(),
    })
}
