//! Random requests, and how each surface states them.

use std::fmt::Write as _;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use serde_json::{Value, json};

use super::model::Layout;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Add,
    AddMember,
    AddDrained,
    AddReplica,
    AddReplicaOfStranger,
    AddAndDrain,
    AddAndRebalance,
    SetWeight,
    SetZone,
    Reweight,
    Drain,
    DrainAndKeep,
    DrainLost,
    DrainShard,
    MoveSlots,
    File,
    FileWithPrune,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Surface {
    PostPlans,
    PostNodes,
    PostDrain,
    PlanCreate,
    Apply,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addition {
    pub address: String,
    pub replica_of: Option<String>,
    pub weight: Option<u32>,
    pub zone: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotMove {
    pub first: u64,
    pub last: u64,
    pub to: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFile {
    pub shards: Vec<Vec<String>>,
    pub prune: bool,
}

/// A request that names each node and shard by an address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub add: Option<Addition>,
    pub drain: Option<String>,
    pub drain_shard: Option<String>,
    pub reweight: Option<(String, u32)>,
    pub move_slots: Option<SlotMove>,
    pub file: Option<ClusterFile>,
    pub keep: bool,
    pub lost: bool,
    pub rebalance: bool,
}

pub fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

impl Addition {
    fn new(address: String) -> Self {
        Self { address, ..Self::default() }
    }

    fn to_json(&self) -> Value {
        json!({"address": self.address, "replica_of": self.replica_of, "weight": self.weight, "zone": self.zone})
    }

    fn to_flag(&self) -> String {
        let mut parts = vec![format!("--add={}", self.address)];
        parts.extend(self.replica_of.as_ref().map(|primary| format!("replica-of={primary}")));
        parts.extend(self.weight.map(|weight| format!("weight={weight}")));
        parts.extend(self.zone.as_ref().map(|zone| format!("zone={zone}")));
        parts.join(",")
    }
}

impl ClusterFile {
    pub fn to_toml(&self) -> String {
        let mut text = String::new();
        for nodes in &self.shards {
            writeln!(text, "[[shard]]\nnodes = {nodes:?}").unwrap();
        }
        text
    }
}

impl Request {
    /// Draws a request of this kind. No node has ever had `new_port`.
    pub fn draw(kind: Kind, layout: &Layout, new_port: u16, rng: &mut StdRng) -> Self {
        let mut shards = layout.list_active_shards();
        shards.shuffle(rng);
        let chosen = shards.pop().unwrap();
        let primary = chosen[0].clone();
        let member = chosen.choose(rng).unwrap().clone();
        let weight = rng.random_range(2..=3);
        let zone = Some(format!("zone-{new_port}"));
        let mut new = Addition::new(address(new_port));
        let mut request = Self::default();
        match kind {
            Kind::Add | Kind::AddAndRebalance => {
                new.weight = rng.random_bool(0.5).then_some(weight);
                request.add = Some(new);
                request.rebalance = kind == Kind::AddAndRebalance;
            }
            Kind::AddMember => request.add = Some(Addition::new(member)),
            Kind::AddDrained => request.add = Some(Addition::new(layout.list_drained().choose(rng).unwrap().clone())),
            Kind::AddReplica => request.add = Some(Addition { replica_of: Some(primary), zone, ..new }),
            Kind::AddReplicaOfStranger => request.add = Some(Addition { replica_of: Some(address(u16::MAX)), ..new }),
            Kind::AddAndDrain => {
                new.replica_of = rng.random_bool(0.5).then_some(primary);
                request.add = Some(new);
                request.drain = Some(member);
            }
            Kind::SetWeight => request.add = Some(Addition { weight: Some(weight), ..Addition::new(primary) }),
            Kind::SetZone => request.add = Some(Addition { zone, ..Addition::new(member) }),
            Kind::Reweight => request.reweight = Some((primary, weight)),
            Kind::Drain | Kind::DrainAndKeep | Kind::DrainLost => {
                request.drain = Some(member);
                request.keep = kind == Kind::DrainAndKeep;
                request.lost = kind == Kind::DrainLost;
            }
            Kind::DrainShard => {
                request.drain_shard = Some(primary);
                request.keep = rng.random();
            }
            Kind::MoveSlots => {
                let first = rng.random_range(0..15000);
                let length: u64 = rng.random_range(0..1000);
                request.move_slots = Some(SlotMove { first, last: first + length, to: primary });
            }
            // The file leaves out the chosen shard.
            Kind::File | Kind::FileWithPrune => {
                let prune = kind == Kind::FileWithPrune;
                if rng.random() {
                    shards[0].push(new.address);
                } else if !prune {
                    shards.push(vec![new.address]);
                }
                request.file = Some(ClusterFile { shards, prune });
            }
        }
        request
    }

    /// Returns a different request that is easy to mistake for this one, because it has the same or similar moves.
    pub fn vary(&self, layout: &Layout) -> Self {
        let mut other = self.clone();
        if let Some(add) = &mut other.add {
            add.zone = Some("elsewhere".to_owned());
        } else if let Some((_, weight)) = &mut other.reweight {
            *weight += 1;
        } else if let Some(slots) = &mut other.move_slots {
            slots.last += 1;
        } else if let Some(file) = other.file.take() {
            let listed = file.shards.concat();
            let unlisted = layout.list_active_shards().into_iter().find(|nodes| !listed.contains(&nodes[0]));
            other.drain_shard = unlisted.map(|mut nodes| nodes.remove(0));
        } else if self.lost {
            other.lost = false;
        } else {
            other.keep = !self.keep;
        }
        other
    }

    /// Returns the surfaces that can state the request.
    pub fn list_surfaces(&self) -> Vec<Surface> {
        let mut surfaces = vec![Surface::PostPlans];
        match (&self.add, &self.drain) {
            (Some(_), None) if !self.rebalance => surfaces.push(Surface::PostNodes),
            (None, Some(_)) => surfaces.push(Surface::PostDrain),
            _ => {}
        }
        if self.file.is_none() {
            surfaces.push(Surface::PlanCreate);
        }
        if self.reweight.is_none() {
            surfaces.push(Surface::Apply);
        }
        surfaces
    }

    /// Returns the path below the cluster and the body, or `None` if the surface is a command.
    pub fn to_post(&self, surface: Surface) -> Option<(String, Value)> {
        match surface {
            Surface::PostPlans => Some(("plans".to_owned(), self.to_json())),
            Surface::PostNodes => Some(("nodes".to_owned(), self.add.as_ref().unwrap().to_json())),
            Surface::PostDrain => {
                let node = self.drain.as_ref().unwrap();
                Some((format!("nodes/{node}/drain"), json!({"keep": self.keep, "lost": self.lost})))
            }
            Surface::PlanCreate | Surface::Apply => None,
        }
    }

    fn to_json(&self) -> Value {
        let mut body = json!({
            "drain": self.drain.as_slice(), "drain_shards": self.drain_shard.as_slice(),
            "keep": self.keep, "lost": self.lost,
        });
        if let Some(add) = &self.add {
            body["add"] = json!([add.to_json()]);
        }
        if let Some((shard, weight)) = &self.reweight {
            body["reweight"][shard] = json!(weight);
        }
        if let Some(SlotMove { first, last, to }) = &self.move_slots {
            body["move_slots"] = json!({"ranges": [[first, last]], "to": to});
        }
        if let Some(file) = &self.file {
            // A file without a weight asks for 1, whereas a body without one keeps the weight.
            let shards: Vec<Value> = file.shards.iter().map(|nodes| json!({"nodes": nodes, "weight": 1})).collect();
            body["desired"] = json!({"shards": shards, "prune": file.prune});
        }
        if self.rebalance {
            body["rebalance"] = json!({});
        }
        body
    }

    /// Returns the flags of `plan create` and `apply`, except for the path of the cluster file.
    pub fn to_flags(&self) -> Vec<String> {
        let mut flags: Vec<String> = self.add.iter().map(Addition::to_flag).collect();
        flags.extend(self.drain.as_ref().map(|node| format!("--drain={node}")));
        flags.extend(self.drain_shard.as_ref().map(|shard| format!("--drain-shard={shard}")));
        flags.extend(self.reweight.as_ref().map(|(shard, weight)| format!("--weight={shard}={weight}")));
        if let Some(SlotMove { first, last, to }) = &self.move_slots {
            flags.extend([format!("--move-slots={first}-{last}"), format!("--to={to}")]);
        }
        let prune = self.file.as_ref().is_some_and(|file| file.prune);
        let switches = [("keep", self.keep), ("lost", self.lost), ("rebalance", self.rebalance), ("prune", prune)];
        for (name, is_set) in switches {
            if is_set {
                flags.push(format!("--{name}"));
            }
        }
        flags
    }
}
