//! Breaks a cluster with raw commands and signals. A fault fails if the servers refuse it or do not reach its state.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use slotkeeper_test_support::TIMEOUT;
use slotkeeper_test_support::redis::cluster::NodeLine;
use slotkeeper_test_support::redis::resp::Reply;

use super::draw::Fault;
use super::keys::{Keys, first_value, read_held};
use super::servers::{History, Servers, View};
use crate::draw::{Random, pick};
use crate::faults::watch::Route;
use crate::layout::SLOTS;
use crate::network::Host;
use crate::process::{log, retry};

const MAX_SLOTS_PER_FAULT: usize = 3;

pub struct Damage<'a> {
    pub servers: &'a mut Servers,
    pub keys: &'a mut Keys,
    pub random: Random,
    /// The running move of a rollout.
    pub route: Option<Route>,
    /// What each running server that has peers said about itself before the present fault.
    pub nodes: BTreeMap<Host, NodeLine>,
}

impl Damage<'_> {
    pub fn inflict(&mut self, fault: Fault) -> Result<()> {
        log(format_args!("== Fault {fault}"));
        self.read_nodes()?;
        match fault {
            Fault::OpenSlots
            | Fault::OnlyMigrating
            | Fault::OnlyImporting
            | Fault::TwoValues
            | Fault::StrayKeys
            | Fault::MovedByHand
            | Fault::TwoOwners
            | Fault::DisownedSlot => self.pick_route().and_then(|route| self.move_slots(route, fault)),
            Fault::UnrecordedNode => {
                let route = Route { source: self.pick_source()?, target: self.join_spare()? };
                self.move_slots(route, Fault::MovedByHand)
            }
            Fault::Ghost => self.join_spare().and_then(|host| self.kill(&[host])),
            Fault::WrongShard => self.follow_wrong_shard(),
            Fault::EmptyPrimary => self.reset_replica("SOFT").and_then(|host| self.join(host)),
            Fault::SoftReset => self.reset_replica("SOFT").map(drop),
            Fault::HardReset => {
                self.servers.has_dead_nodes = true;
                self.reset_replica("HARD").map(drop)
            }
            Fault::LostReplicaConf => self.pick_replica().and_then(|host| self.lose_conf(host)),
            Fault::LostPrimaryConf => self.pick_source().and_then(|host| self.lose_conf(host)),
            Fault::FollowsDead => self.follow_dead_primary(),
            Fault::SlotlessPrimary => self.take_all_slots(),
            Fault::UnownedSlot => self.delete_slot(),
            Fault::ForgottenByOne => self.forget(1),
            Fault::ForgottenByAll => self.forget(usize::MAX),
            Fault::DeadSource => self.kill(&[self.route.context("no move is running")?.source]),
            Fault::DeadTarget => self.kill(&[self.route.context("no move is running")?.target]),
            Fault::DeadReplica => self.pick_replica().and_then(|host| self.kill(&[host])),
            Fault::DeadPrimary => self.pick(&self.owners()).and_then(|host| self.kill(&[host])),
            Fault::DeadShard => {
                let primary = self.pick(&self.owners())?;
                self.kill(&[self.replicas_of(primary), vec![primary]].concat())
            }
            Fault::DeadMajority => {
                let mut owners = self.owners();
                let count = owners.len() / 2 + 1;
                let survivor = self.pick_source()?;
                owners.retain(|&host| host != survivor);
                owners.truncate(count);
                self.kill(&owners)
            }
            Fault::NewAddress => self.pick(&self.select(|_| true)).and_then(|host| self.relocate(&[host])),
            Fault::AllNewAddresses => self.relocate(&self.servers.hosts()),
        }
    }

    fn move_slots(&mut self, route: Route, fault: Fault) -> Result<()> {
        (0..self.random.random_range(1..=MAX_SLOTS_PER_FAULT)).try_for_each(|_| self.move_slot(route, fault))
    }

    /// Begins to move a slot by hand, and leaves it as `fault` says.
    fn move_slot(&mut self, Route { source, target }: Route, fault: Fault) -> Result<()> {
        let (slot, keys) = self.take_slot(source)?;
        let set = |host, state: &str| self.send(host, &[format!("CLUSTER SETSLOT {slot} {state}")]);
        let import = |key: &str, value: &str| self.send(target, &["ASKING".to_owned(), format!("SET {key} {value}")]);
        let target_id = &self.nodes[&target].id;
        let assignment = format!("NODE {target_id}");
        set(target, &format!("IMPORTING {}", self.nodes[&source].id))?;
        set(source, &format!("MIGRATING {target_id}"))?;
        let is_complete = matches!(fault, Fault::MovedByHand | Fault::DisownedSlot);
        let (moved, left) = keys.split_at(if is_complete { keys.len() } else { keys.len() / 2 });
        for key in moved {
            import(key, &first_value(key))?;
            self.send(source, &[format!("DEL {key}")])?;
        }
        match fault {
            Fault::OnlyMigrating => set(target, "STABLE")?,
            Fault::OnlyImporting => set(source, "STABLE")?,
            Fault::TwoValues => import(&left[0], "second")?,
            Fault::StrayKeys => {
                import(&left[0], &first_value(&left[0]))?;
                set(target, "STABLE")?;
                set(source, "STABLE")?;
                self.delete_key(source, &left[0])?;
            }
            Fault::MovedByHand => {
                set(target, &assignment)?;
                set(source, &assignment)?;
                self.wait_for_owner(slot, target)?;
            }
            Fault::DisownedSlot => {
                set(target, "STABLE")?;
                set(source, &assignment)?;
            }
            Fault::TwoOwners => {
                set(target, "STABLE")?;
                set(source, "STABLE")?;
                set(target, &assignment)?;
                // The higher epoch soon wins, and the loser deletes its keys. They must not count as survivors.
                return retry(TIMEOUT, || {
                    let claims = |host| self.servers.read_view(host).map(|view| view.own.slots.contains(&slot));
                    ensure!(claims(source)? != claims(target)?, "slot {slot} is still contested");
                    Ok(())
                });
            }
            _ => {}
        }
        ensure!(read_held(self.servers, target)?.contains_key(&moved[0]), "{target} has dropped the moved keys");
        Ok(())
    }

    fn delete_key(&mut self, owner: Host, key: &str) -> Result<()> {
        self.keys.deleted.insert(key.to_owned());
        self.send(owner, &[format!("DEL {key}"), format!("WAIT {} 1000", self.replicas_of(owner).len())])
    }

    fn delete_slot(&mut self) -> Result<()> {
        let owner = self.pick_source()?;
        let (slot, _) = self.take_slot(owner)?;
        let command = [format!("CLUSTER DELSLOTS {slot}")];
        self.send(owner, &command)?;
        // A message in flight can restore the slot, so repeat until every server refuses the command.
        retry(TIMEOUT, || {
            let replies = self.nodes.keys().map(|&host| self.servers.pipeline(host, &command));
            ensure!(replies.collect::<Result<Vec<_>>>()?.concat().iter().all(is_error), "slot {slot} has an owner");
            Ok(())
        })
    }

    /// Gives all slots of a primary to another one, without their keys.
    fn take_all_slots(&mut self) -> Result<()> {
        let Route { source, target } = self.pick_route()?;
        let slots = Vec::from_iter(self.nodes[&source].slots.clone());
        let list = slots.iter().map(u16::to_string).collect::<Vec<_>>().join(" ");
        let (delete, add) = (format!("CLUSTER DELSLOTS {list}"), format!("CLUSTER ADDSLOTS {list}"));
        self.send(source, &[&delete])?;
        self.send(target, &["MULTI", &delete, &add, "CLUSTER BUMPEPOCH", "EXEC"])?;
        self.wait_for_owner(slots[slots.len() / 2], target)?;
        // The replicas follow the slots and drop their keys, which must not count as survivors.
        self.replicas_of(source).into_iter().try_for_each(|replica| self.wait_for_link(replica))?;
        self.wait_for(source, "no slots", |view| view.own.slots.is_empty() && view.own.primary.is_none())?;
        ensure!(!read_held(self.servers, source)?.is_empty(), "{source} has dropped its keys");
        Ok(())
    }

    fn follow_wrong_shard(&mut self) -> Result<()> {
        let replica = self.pick_replica()?;
        let mut others = self.owners();
        others.retain(|&host| Some(host) != self.primary_of(replica));
        let primary = self.pick(&others)?;
        self.send(replica, &[format!("CLUSTER REPLICATE {}", self.nodes[&primary].id)])?;
        self.wait_for_link(replica)
    }

    fn follow_dead_primary(&mut self) -> Result<()> {
        let mut primaries = self.owners();
        primaries.retain(|&host| self.replicas_of(host).len() > 1);
        let primary = self.pick(&primaries)?;
        let replicas = self.replicas_of(primary);
        let (successor, orphan) = (replicas[0], replicas[1]);
        self.kill(&[primary])?;
        self.send(successor, &["CLUSTER FAILOVER TAKEOVER"])?;
        let follows = |view: &View, host| view.own.primary.as_ref() == Some(&self.nodes[&host].id);
        self.wait_for(orphan, "the failover", |view| follows(view, successor))?;
        self.send(orphan, &[format!("CLUSTER REPLICATE {}", self.nodes[&primary].id)])
    }

    fn reset_replica(&mut self, mode: &str) -> Result<Host> {
        let replica = self.pick_replica()?;
        self.send(replica, &[format!("CLUSTER RESET {mode}")])?;
        Ok(replica)
    }

    /// Restarts a server with only its data file. That of a replica has a key which the primary has deleted since.
    fn lose_conf(&mut self, host: Host) -> Result<()> {
        self.send(host, &["SAVE"])?;
        if let Some(primary) = self.primary_of(host) {
            let (_, keys) = self.take_slot(primary)?;
            self.delete_key(primary, &keys[0])?;
        }
        self.servers.has_dead_nodes = true;
        self.servers.restart(host, &format!("rm {host}/nodes.conf"))?;
        self.wait_for(host, "a new ID", |view| view.own.id != self.nodes[&host].id)?;
        ensure!(!read_held(self.servers, host)?.is_empty(), "{host} has dropped its keys");
        Ok(())
    }

    /// Has peers forget a node. Its own replicas cannot.
    fn forget(&mut self, max_peers: usize) -> Result<()> {
        let victim = self.pick(&self.select(|_| true))?;
        let id = &self.nodes[&victim].id;
        let peers = self.select(|node| node.id != *id && node.primary.as_ref() != Some(id));
        for peer in peers.into_iter().take(max_peers) {
            log(format_args!("{peer} forgets {victim}"));
            // Newer servers pass the command on, so a peer may already have forgotten the node.
            self.servers.pipeline(peer, &[format!("CLUSTER FORGET {id}")])?;
            self.wait_for(peer, "a node fewer", |view| !view.knows(id))?;
        }
        Ok(())
    }

    /// Stops all of `hosts`, and then starts their servers on new hosts with the same files.
    fn relocate(&mut self, hosts: &[Host]) -> Result<()> {
        hosts.iter().try_for_each(|&host| self.send(host, &["SAVE"]))?;
        let histories = hosts.iter().map(|&host| self.servers.kill(host)).collect::<Result<Vec<_>>>()?;
        for (&old, history) in hosts.iter().zip(histories) {
            let new = self.servers.start_spare()?;
            self.servers.restart(new, &format!("cp {old}/nodes.conf {old}/dump.rdb {new}"))?;
            self.servers.running.insert(new, History { former_host: Some(old), ..history });
        }
        Ok(())
    }

    fn join_spare(&mut self) -> Result<Host> {
        let host = self.servers.start_spare()?;
        self.join(host)?;
        self.read_nodes()?;
        Ok(host)
    }

    /// Joins a lone server as an empty primary.
    fn join(&self, host: Host) -> Result<()> {
        let id = self.servers.deployment.read_node_id(host)?;
        let peers = self.select(|node| node.id != id);
        for &peer in &peers {
            let (ip, port) = self.servers.deployment.peer_endpoint(peer);
            self.send(host, &[format!("CLUSTER MEET {ip} {port}")])?;
        }
        let is_joined = |view: &View| view.find(&id).is_some_and(|node| node.primary.is_none());
        peers.into_iter().try_for_each(|peer| self.wait_for(peer, "the new primary", is_joined))
    }

    /// Kills those of `hosts` that an earlier fault has left running.
    fn kill(&mut self, hosts: &[Host]) -> Result<()> {
        let mut victims = self.servers.hosts().into_iter().filter(|host| hosts.contains(host));
        victims.try_for_each(|host| self.servers.kill(host).map(drop))
    }

    fn read_nodes(&mut self) -> Result<()> {
        let members = self.servers.read_membership()?.members.into_iter();
        self.nodes = members.filter(|(_, view)| view.count_nodes() > 1).map(|(host, view)| (host, view.own)).collect();
        Ok(())
    }

    fn select(&self, matches: impl Fn(&NodeLine) -> bool) -> Vec<Host> {
        self.nodes.iter().filter(|(_, node)| matches(node)).map(|(&host, _)| host).collect()
    }

    fn owners(&self) -> Vec<Host> {
        self.select(|node| !node.slots.is_empty())
    }

    /// Returns the primaries that have enough slots for any fault.
    fn sources(&self) -> Vec<Host> {
        self.select(|node| node.slots.len() > SLOTS / 100)
    }

    fn replicas_of(&self, primary: Host) -> Vec<Host> {
        self.select(|node| node.primary.as_ref() == Some(&self.nodes[&primary].id))
    }

    fn primary_of(&self, replica: Host) -> Option<Host> {
        self.select(|node| Some(&node.id) == self.nodes[&replica].primary.as_ref()).pop()
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> Result<T> {
        ensure!(!choices.is_empty(), "no server or slot suits the fault");
        Ok(pick(&mut self.random, choices))
    }

    fn pick_source(&mut self) -> Result<Host> {
        self.pick(&self.sources())
    }

    fn pick_replica(&mut self) -> Result<Host> {
        self.pick(&self.sources().into_iter().flat_map(|host| self.replicas_of(host)).collect::<Vec<_>>())
    }

    fn pick_route(&mut self) -> Result<Route> {
        let source = self.pick_source()?;
        let mut targets = self.owners();
        targets.retain(|&host| host != source);
        Ok(Route { source, target: self.pick(&targets)? })
    }

    /// Returns a closed slot of `owner` that no fault has used, with its keys.
    fn take_slot(&mut self, owner: Host) -> Result<(u16, Vec<String>)> {
        let node = self.servers.read_view(owner)?.own;
        let open = node.open.concat();
        let mut slots = Vec::from_iter(node.slots);
        slots.retain(|slot| self.keys.untouched.contains_key(slot) && !open.contains(&format!("[{slot}-")));
        let slot = self.pick(&slots)?;
        self.keys.untouched.remove_entry(&slot).context("the slot has no keys")
    }

    /// Sends commands on one connection until the server accepts them all.
    fn send(&self, host: Host, commands: &[impl AsRef<str>]) -> Result<()> {
        let commands: Vec<_> = commands.iter().map(|command| command.as_ref().to_owned()).collect();
        for command in &commands {
            log(format_args!("{host}> {command:.100}"));
        }
        retry(TIMEOUT, || {
            let replies = self.servers.pipeline(host, &commands)?;
            ensure!(!replies.iter().any(is_error), "{host} replied {replies:?}");
            Ok(())
        })
    }

    fn wait_for(&self, host: Host, state: &str, is_reached: impl Fn(&View) -> bool) -> Result<()> {
        retry(TIMEOUT, || {
            ensure!(is_reached(&self.servers.read_view(host)?), "{host} does not report {state}");
            Ok(())
        })
    }

    fn wait_for_owner(&self, slot: u16, owner: Host) -> Result<()> {
        let is_owner = |view: &View| view.find(&self.nodes[&owner].id).is_some_and(|node| node.slots.contains(&slot));
        self.nodes.keys().try_for_each(|&host| self.wait_for(host, "the slot's new owner", is_owner))
    }

    fn wait_for_link(&self, replica: Host) -> Result<()> {
        retry(TIMEOUT, || {
            let info = self.servers.deployment.call(replica, "INFO replication")?.text();
            ensure!(info.contains("master_link_status:up"), "{replica} has no link to its primary");
            Ok(())
        })
    }
}

fn is_error(reply: &Reply) -> bool {
    match reply {
        Reply::Array(items) => items.iter().any(is_error),
        other => matches!(other, Reply::Error(_)),
    }
}
