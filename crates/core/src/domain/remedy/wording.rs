//! The sentence for each remedy.
//!
//! The same advice must suit the CLI, the web console and the API. A sentence is therefore a list of [`Phrase`]s. Most
//! are prose, but an operation of slotkeeper stays a typed step, which each interface shows as its own command, button
//! or request. The advice also depends on whether a rollout is active, because a repair may have to wait for it.

use std::fmt;

use super::{Continuation, LimitKind, Preparation, Remedy, RemedyStep as Step, Until};
use crate::domain::{Ack, Address, Condition, FindingCode, Node, PlanId};

/// A part of the sentence for a [`Remedy`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phrase {
    /// Prose that is true for every user.
    Text(String),
    /// Prose about a setting that only a running group of controllers has. It does not apply to `apply --seed`, which
    /// runs a temporary controller.
    GroupText(String),
    /// Prose about the command that is running, which only the CLI shows.
    ShellText(&'static str),
    /// The flags of the request that the preceding prose advises, such as ` --add HOST:PORT`. Only the CLI shows them.
    Request(&'static str),
    /// The same for another command, which needs a group.
    GroupCommand(String),
    /// An imperative clause, such as "run ..." or "choose ...", which each user interface words for itself.
    Step(Step),
}

impl Remedy {
    /// Returns the parts of the remedy's sentence, in reading order.
    #[must_use]
    pub fn phrases(&self) -> Vec<Phrase> {
        Writer::default().describe(self).0
    }
}

/// Formats the text of logs and of the `hint` fields, whose reader is unknown.
impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.phrases().iter().try_for_each(|phrase| match phrase {
            Phrase::Text(text) | Phrase::GroupText(text) => f.write_str(text),
            Phrase::ShellText(_) | Phrase::Request(_) | Phrase::GroupCommand(_) => Ok(()),
            Phrase::Step(step) => write!(f, "{step}"),
        })
    }
}

/// Writes sentences that fit the cluster's active rollout.
#[derive(Default)]
struct Writer<'a> {
    /// The plan of the active rollout, if there is one.
    active_plan: Option<&'a PlanId>,
    is_aborting: bool,
}

impl Writer<'_> {
    #[expect(clippy::too_many_lines, reason = "a table with one sentence for each remedy")]
    fn describe(&self, remedy: &Remedy) -> Sentence {
        match remedy {
            // Remedies for findings.
            Remedy::Wait(Until::Gossip) => say("wait twice the cluster-node-timeout; ")
                .and("if this lasts, check that the nodes can reach each other's cluster bus ports"),
            Remedy::Wait(Until::Recorded) => say("no action needed: the leader records the failover"),
            Remedy::Repair => self.after_rollout(Step::Repair),
            Remedy::Cover => say("if a server outside the cluster has the keys of these slots, ")
                .and(self.add_server_back(&[]))
                .and("; if not, ")
                .and(self.after_rollout(Step::Repair)),
            Remedy::CollectKeys => self
                .after_rollout(Step::Repair)
                .and(", which moves the keys to the owners of their slots; ")
                .and("they may be the only copies, but if you want to delete them, ")
                .and(self.after_rollout(Step::DiscardStrayKeys)),
            Remedy::Forget => say("start the node; if it is running with a new node ID, ")
                .and(self.add_server_back(&[]))
                .and("; if it is permanently lost, ")
                .and(self.after_rollout(Step::Repair)),
            Remedy::GiveUp { nodes, may_have_moved, may_have_successor } => {
                self.describe_give_up(nodes, *may_have_moved, *may_have_successor)
            }
            Remedy::Replace(nodes) => Self::describe_replacement(nodes),
            Remedy::AddReplicas(primaries) => {
                say("start an empty server, and ").and(Step::AddReplicas { primaries: primaries.clone() })
            }
            Remedy::GiveUpLeftBehind(nodes) => say("start the unreachable nodes; if they are permanently lost, ")
                .and(self.add_server_back(nodes))
                .and(" with the same new addresses"),
            Remedy::TakeBackReplica => say("if the nodes have forgotten that replica, ").and(self.add_server_back(&[])),
            Remedy::Import(seed) => {
                self.after_rollout(Step::Import { seed: seed.clone() }).and(", which records the cluster as it is")
            }
            Remedy::Remove(nodes) => {
                let steps = nodes.iter().map(|node| say(Step::Remove { node: node.clone() }));
                self.after_rollout(join(steps, ", then "))
            }
            Remedy::Rebalance => self.after_rollout(Step::Rebalance),
            Remedy::RebalanceMemory => say("the other shards have room, so ")
                .and(Step::RebalanceMemory)
                .and("; if most of the data is in one slot, raise maxmemory instead"),
            Remedy::BalancePrimaries => self.after_rollout(Step::BalancePrimaries),
            Remedy::Treat(condition) => describe_treatment(*condition),
            Remedy::StopDuplicate => {
                say("clients can write to both; stop the one that was made from a copy, and keep its files")
            }
            Remedy::StopDeparted => {
                say("the server has joined another cluster; stop it, so that this cluster can replace it")
            }
            Remedy::ReachNode => say("the node is still connected to its peers; ")
                .and("if this lasts, check the controller's network access to it"),
            Remedy::ReachCluster => say("no node can be reached at its recorded address, ")
                .and("so check the network access from the controller and start the nodes")
                .and(self.describe_new_addresses()),
            Remedy::FollowMove { from, to } => say("the node is connected to its peers at another address, ")
                .and("which the leader records once it can reach the node there; if this persists, check ")
                .and_for_group("allow_networks in [redis] and ")
                .and("the controller's access to the node, or, if it moved, ")
                .and(Step::SetAddress { node: from.clone(), to: to.clone() }),

            Remedy::Prepare(preparation) => describe_preparation(preparation).and(", and repeat the request"),
            Remedy::Suggest(preparation) => describe_preparation(preparation),

            // Remedies that refer to a check of the cluster.
            Remedy::Check => say(Step::Check),
            Remedy::CheckForDetails => say(Step::Check).and(" for details"),
            Remedy::CheckNodes => say(Step::Check).and(", which shows how to fix the nodes"),
            Remedy::FixFindings => say(Step::Check).and(" and fix what it reports"),

            // Fixes, after which a waiting action continues.
            Remedy::StartOrFailOver => {
                say("start the node and make it reachable from the controller, or let its replica take over")
            }
            Remedy::StartOwner(owner) => say(format!("start {owner} with its data")),
            Remedy::StartReplica(replica) => say(format!("start {replica} and give the controller access to it")),
            Remedy::RestartPrimary(primary) => say(format!("restart {primary} if its data is intact")),
            Remedy::RestartPrimaryWithoutSlots => {
                say("a primary without slots does not fail over; bring it back only if it still has its keys")
            }
            Remedy::RestoreCoverage => {
                say("restart the nodes whose slots are unavailable, or set cluster-require-full-coverage no")
            }
            Remedy::StopLostNode => say("stop the node that was declared lost"),
            Remedy::StopRemovedServer => say("stop that server, unless it joins again: ")
                .and("some clients return to it, and fail for as long as it runs"),
            Remedy::Undrain(node) => {
                say(Step::Undrain { node: node.clone() }).and("; its shard keeps its remaining slots")
            }
            Remedy::CheckCredentials(table) => say(format!("check the credentials in {table} "))
                .and("and grant the permissions listed by the acl-permissions check"),
            Remedy::GrantPermissions(tables) => say("on both servers, grant the user of ")
                .and(if tables.is_empty() { say("this controller") } else { say(tables.join(" and that of ")) })
                .and(" the permissions listed by the acl-permissions check"),
            Remedy::AllowAddress => say("change ")
                .and_for_group("allow_networks in [redis], or ")
                .and("the node's address")
                .by_command("node set NODE --host HOST"),
            Remedy::UseReachableAddress => say("give the node an address that the other nodes can reach"),
            Remedy::ConnectServers => say("check that the servers can reach each other"),
            Remedy::CheckTransfer => say("check the logs of both servers, and the network between them"),
            Remedy::CheckClusterBus { from, to } => say(format!("check the cluster bus from {from} to {to}")),
            Remedy::CheckReplicationLink { replica, primary } => {
                say(format!("check the replication link and the cluster bus from {replica} to {primary}"))
            }
            Remedy::CheckSync { replica, primary, is_repeating } => {
                let look = say(format!("look for the cause in the logs of {primary} and {replica}"));
                if *is_repeating {
                    look.and("; often, client-output-buffer-limit or repl-timeout is too low")
                } else {
                    look
                }
            }
            Remedy::FreeMemory => say("free memory on the target or raise its maxmemory"),
            Remedy::ShrinkKey => say("delete or shrink the key"),
            Remedy::UpgradeTarget => say("upgrade the target, which cannot read the source's DUMP format"),
            Remedy::FinishSlotsManually => say("finish each open slot manually: ")
                .and("in every database (`redis-cli -n DB`), MIGRATE the slot's keys to the importing node, ")
                .and("and only then run CLUSTER SETSLOT with NODE on both nodes"),
            Remedy::AwaitGossip => say("wait for gossip"),
            Remedy::AwaitSync => say("wait for the sync to end"),
            Remedy::InspectSync => say(
                "wait if the copy makes progress; if it keeps starting again, read the primary's log, and raise its \
                 client-output-buffer-limit for replicas or its repl-timeout",
            ),
            Remedy::AwaitSave => say("no action needed: wait for the save to end"),
            Remedy::AwaitOtherTool => say("let the tool that is migrating the slot finish"),

            // Decisions, without which a waiting action cannot continue.
            Remedy::AbortAndCheck => self.abort_then(Step::Check),
            Remedy::AbortAndRepair => self.abort_then(Step::Repair),
            Remedy::AbortAndRemove(node) => self.abort_then(Step::Remove { node: node.clone() }),
            Remedy::AbortIfLost => say("if it is permanently lost, ").and(self.abort_then(Step::Check)),
            Remedy::AbortToReturnSlot => self.abort().and(", which returns the slot to the node that has those keys"),
            Remedy::AbortKeepingServer => self.abort().and(" first, which keeps the new server in the cluster"),
            Remedy::SwitchOverOrAbort(primary) => say(format!(
                "switch the shard of {primary} over to another node, which lets the rollback continue, or "
            ))
            .and(self.abort())
            .and(", which keeps that server"),
            Remedy::AbortRollback => self.abort().and(", which keeps the actions that were already rolled back"),
            Remedy::StartOwnerAndRepair(owner) => {
                say(format!("start {owner} with its data, ")).and(self.abort_then(Step::Repair))
            }
            Remedy::GiveUpStoppedPrimary(primary) => {
                say("keep it stopped, so that its replica keeps the moved keys, and ")
                    .and(self.abort_then(Step::GiveUp { lost: vec![primary.clone()] }))
            }
            Remedy::GiveUpPrimaryWithLoss(primary) => self
                .abort_then(Step::GiveUp { lost: vec![primary.clone()] })
                .and(" and acknowledge the loss in the new plan"),
            Remedy::SkipOrStartNode(node) => say(format!("if {node} is permanently lost, "))
                .and(resume_with(Ack::LostNode(node.id.clone())))
                .and("; otherwise start it, and ")
                .and(Step::RESUME),
            Remedy::SkipReplica(replica) => {
                resume_with(Ack::LostNode(replica.clone())).and(" to move slots without that replica")
            }
            Remedy::StopUnknownReplica => say("stop that server, which is not in the topology"),
            Remedy::AcceptBigKey => resume_with(FindingCode::BigKey.into()).and(" to migrate it"),
            Remedy::AcceptEvictions => say("to accept evictions, ").and(resume_with(FindingCode::Memory.into())),
            Remedy::AcceptLoss(node) => {
                resume_with(Ack::LostNode(node.clone())).and(" to accept the loss if that data is gone")
            }
            Remedy::ReturnKeys => {
                say("to return the moved keys instead, which clients then miss until they are back, ")
                    .and(resume_with(Ack::HiddenKeys))
            }
            Remedy::ChooseValues { owner, other } => describe_choice_of_values(owner, other),
            Remedy::InspectMove(slot) => {
                say(Step::ShowRollout).and(format!(" to see what blocks the action that moves slot {slot}"))
            }

            // Remedies for a rollout as a whole.
            Remedy::Resume => say(Step::RESUME),
            Remedy::RetryOrAbort => say(Step::RESUME).and(" to retry, or ").and(self.abort()).and(" to stop here"),
            Remedy::AbortAndReplan => self.abort().and(", and plan again"),
            Remedy::AbortAndRepeat => self.abort().and(", and then repeat the request"),
            Remedy::AbortAndProposeRest => self.abort_then(Step::ProposeRest { plan: self.active_plan.cloned() }),
            Remedy::AwaitHolder => say("wait until it has finished, or stop it"),
            Remedy::AwaitRecovery { limit, is_unreachable } => self.describe_backoff(*limit, *is_unreachable),
            Remedy::AwaitRecoveryBriefly { wait_max_secs } => {
                say(format!("the rollout continues when the node recovers, or after {wait_max_secs}s"))
                    .and_for_shell("; to move without waiting, press Ctrl-C and repeat the command with --pace fast")
            }
            Remedy::RaiseMaxmemory { is_reverting } => say("raise its maxmemory, then ")
                .and(if *is_reverting { say("the rollback continues") } else { say(Step::RESUME) })
                .and("; or, ")
                .and(self.describe(&Remedy::AcceptEvictions))
                .and("; or ")
                .and(self.abort()),
            Remedy::StartMover => say("start a mover with a token of the role mover")
                .by_command("token create NAME --role mover")
                .and(", or read its log"),
            Remedy::ReviewRestore => say("to compare the nodes with the slot table, ")
                .and(Step::Check)
                .and(", then ")
                .and(Step::RESUME)
                .and(" or ")
                .and(self.abort()),
            Remedy::AcceptRisk(ack) => say("add a replica to that shard")
                .by_request(" --add HOST:PORT,replica-of=HOST:PORT")
                .and(", which lets the rollout continue, or ")
                .and(Step::Resume { ack: Some(ack.clone()) })
                .and(" to accept the risk, or ")
                .and(self.abort()),
            Remedy::ReviewLoss { ack, in_flight } => self.describe_loss(ack, in_flight.as_deref()),

            // Combinations.
            Remedy::All(remedies) => join(remedies.iter().map(|remedy| self.describe(remedy)), "; "),
            Remedy::Or(fix, decision) => self.describe(fix).and("; or ").and(self.describe(decision)),
            Remedy::Then(remedy, continuation) => self.describe(remedy).and(describe_continuation(*continuation)),
            Remedy::During { remedy, plan, is_aborting } => {
                Writer { active_plan: Some(plan), is_aborting: *is_aborting }.describe(remedy)
            }
            Remedy::Newer(text) => say(text.as_str()),
        }
    }

    /// Lists the options for unreachable nodes. The flags add those for nodes that may be running at a new address, or
    /// under a new node ID.
    fn describe_give_up(&self, nodes: &[Address], may_have_moved: bool, may_have_successor: bool) -> Sentence {
        let (subject, pronoun) = if nodes.len() == 1 { ("node", "it is") } else { ("nodes", "they are") };
        let mut sentence = say(format!("start the unreachable {subject}; "));
        if may_have_successor {
            sentence =
                sentence.and("if a server is running with a new node ID, ").and(self.add_server_back(nodes)).and("; ");
        }
        // A node without an address is marked as lost already, and any repair gives it up.
        let give_up = if nodes.is_empty() { Step::Repair } else { Step::GiveUp { lost: nodes.to_vec() } };
        sentence = sentence
            .and(format!("if {pronoun} permanently lost, "))
            .and(self.after_rollout(give_up))
            .and(", which gives up the keys that no other node has");
        if may_have_moved { sentence.and(self.describe_new_addresses()) } else { sentence }
    }

    /// Unlike other advice, this does not mention an active rollout. Both plans that it names interrupt a rollout, even
    /// one that is blocked.
    fn describe_replacement(nodes: &[Address]) -> Sentence {
        let (subject, pronoun) = if nodes.len() == 1 { ("replica", "it is") } else { ("replicas", "they are") };
        say(format!("start the unreachable {subject}; if {pronoun} permanently lost, start an empty server and "))
            .and(Step::Replace { lost: nodes.to_vec() })
            .and("; to continue with fewer copies instead, ")
            .and(Step::GiveUp { lost: nodes.to_vec() })
    }

    /// Continues a sentence for the case that the unreachable nodes are running at new addresses.
    fn describe_new_addresses(&self) -> Sentence {
        say("; if nodes have moved, ").and(self.add_server_back(&[])).and(" with each new address")
    }

    fn describe_backoff(&self, limit: LimitKind, is_unreachable: bool) -> Sentence {
        let setting = match limit {
            LimitKind::Latency => "max_node_latency",
            LimitKind::Memory => "max_target_memory_percent",
            LimitKind::ReplicaLag => "max_replica_lag_bytes",
        };
        let sentence = say("the rollout continues when the node recovers")
            .and_for_group(format!("; the limit is the cluster setting {setting}"));
        if !is_unreachable {
            return sentence;
        }
        sentence
            .and("; if the node is permanently lost, ")
            .and_for_group("set the limit to none")
            .by_command(format!("cluster set --{} none", setting.replace('_', "-")))
            .and_for_group(" or ")
            .and(self.abort())
    }

    fn describe_loss(&self, ack: &Ack, in_flight: Option<&Remedy>) -> Sentence {
        let sentence = say("check the keys in these slots and fix the cause, then ")
            .and(resume_with(ack.clone()))
            .and(" or ")
            .and(self.abort());
        match in_flight {
            Some(remedy) => sentence.and("; for the action in flight, ").and(self.describe(remedy)),
            None => sentence,
        }
    }

    /// Advises a repair that adds a running server which the topology lacks, and that gives up the `lost` nodes.
    fn add_server_back(&self, lost: &[Address]) -> Sentence {
        self.after_rollout(Step::TakeBack { lost: lost.to_vec() })
    }

    /// Says how to end the rollout that stands in the way of `steps`. The operator follows only one alternative of a
    /// remedy, so each alternative says this.
    fn after_rollout(&self, steps: impl Into<Sentence>) -> Sentence {
        let has_active_rollout = self.active_plan.is_some();
        if !has_active_rollout {
            return say(steps);
        }
        if self.is_aborting {
            return self.abort_then(steps);
        }
        say("wait for the rollout, or ").and(self.abort_then(steps))
    }

    fn abort_then(&self, steps: impl Into<Sentence>) -> Sentence {
        self.abort().and(", then ").and(steps)
    }

    fn abort(&self) -> Sentence {
        if self.is_aborting { say("wait for the abort") } else { say(Step::Abort) }
    }
}

fn describe_treatment(condition: Condition) -> Sentence {
    match condition {
        Condition::Unreachable => say("start the node and make it reachable from the controller"),
        Condition::Busy => say("the node accepts connections but does not run commands; ")
            .and("wait for its current command or script to end, and check its process if this lasts"),
        Condition::Loading => say("wait until the node has loaded its data"),
        Condition::RefusingConnections => say("close client connections, or change the setting that the error names"),
        Condition::AuthenticationFailed => say("check the controller's password and ACL user"),
        Condition::WrongIdentity => say(Step::Check).and(", which compares the server with what its peers know"),
        Condition::OutOfMemory => {
            say("raise maxmemory, or add a shard to spread the keys").by_request(" --add HOST:PORT")
        }
        Condition::RefusingWrites => say("fix what the error names; the node then accepts writes again"),
        Condition::ReplicationDown => say("the replica's log says why it does not replicate its shard"),
        Condition::Synchronizing => say("wait until the replica has copied its primary's data"),
        Condition::Unknown | Condition::Healthy => Sentence::default(),
    }
}

fn describe_choice_of_values(owner: &Node, other: &Node) -> Sentence {
    say("either choice loses data, because clients may have missed a key and started it anew; ")
        .and(format!("to keep the values that they now read on {owner}, "))
        .and(resume_with(Ack::DiscardValues(other.id.clone())))
        .and(format!("; or, to keep those that had moved to {other}, "))
        .and(resume_with(Ack::DiscardValues(owner.id.clone())))
}

fn describe_continuation(continuation: Continuation) -> Sentence {
    match continuation {
        Continuation::ActionContinues => say("; the action then continues automatically"),
        Continuation::RolloutContinues => say("; the rollout then continues automatically"),
        Continuation::RolloutEnds => say("; the rollout then ends automatically"),
        Continuation::Resume => say(", then ").and(Step::RESUME),
        Continuation::ResumeLater => say(", then ").and(Step::RESUME).and(" after the other actions have finished"),
    }
}

fn resume_with(ack: Ack) -> Sentence {
    say(Step::Resume { ack: Some(ack) })
}

fn describe_preparation(preparation: &Preparation) -> Sentence {
    match preparation {
        Preparation::WithdrawPlan(plan) => {
            say(format!("withdraw plan {plan}")).by_command(format!("plan withdraw {plan}"))
        }
        Preparation::EndMaintenance => say("end the maintenance").by_command("maintenance end --node NODE"),
        Preparation::UndrainNode => say("return the node to service").by_command("node undrain NODE"),
        Preparation::RemoveNode => say("remove the node").by_request(" --drain NODE"),
        Preparation::DrainShard => say("drain all nodes of the shard").by_request(" --drain NODE --drain NODE"),
        Preparation::ChangeShard => {
            say("change the slot limits, the pins or the weight of the shard").by_command("shard set SHARD --weight W")
        }
        Preparation::SetDriver => say("change the driver").by_command("cluster set --driver DRIVER"),
        Preparation::ReplaceTable => {
            say("allow the table to be replaced").by_command("cluster adopt --seed HOST:PORT --replace")
        }
        Preparation::ReplaceMember => say("remove the member")
            .by_command("member remove MEMBER")
            .and(", add it again")
            .by_command("member add --advertise-peer-address HOST:PORT --voter"),
        Preparation::RevokeToken => say("revoke the token").by_command("token revoke TOKEN"),
        Preparation::StartMember => {
            say("start the member; if it is gone for good, ").and(describe_preparation(&Preparation::ReplaceMember))
        }
        Preparation::RenewCertificates => {
            say("renew the certificates").by_command("init --certs-only --dir DIR --host HOST")
        }
        Preparation::SwitchOver => say("switch the shard over").by_command("shard switchover SHARD"),
        Preparation::MoveSlots => say("request a move of the slots").by_request(" --move-slots SLOTS --to SHARD"),
        Preparation::UndoChanges(plan) => say("read the plan")
            .by_command(format!("plan show {plan}"))
            .and(", and request the opposite of its changes")
            .by_request(" --move-slots SLOTS --to SHARD"),
    }
}

/// Begins a sentence with prose or a step.
fn say(first: impl Into<Sentence>) -> Sentence {
    first.into()
}

fn join(parts: impl Iterator<Item = Sentence>, separator: &str) -> Sentence {
    parts.reduce(|all, next| all.and(separator).and(next)).unwrap_or_default()
}

/// A sentence under construction.
#[derive(Default)]
struct Sentence(Vec<Phrase>);

impl Sentence {
    /// Appends prose, a step or another sentence.
    fn and(mut self, more: impl Into<Self>) -> Self {
        self.0.extend(more.into().0);
        self
    }

    /// Appends prose that only the users of the CLI see.
    fn and_for_shell(mut self, text: &'static str) -> Self {
        self.0.push(Phrase::ShellText(text));
        self
    }

    fn by_request(mut self, flags: &'static str) -> Self {
        self.0.push(Phrase::Request(flags));
        self
    }

    fn by_command(mut self, arguments: impl Into<String>) -> Self {
        self.0.push(Phrase::GroupCommand(arguments.into()));
        self
    }

    /// Appends prose that only the users of a controller group see.
    fn and_for_group(mut self, text: impl Into<String>) -> Self {
        self.0.push(Phrase::GroupText(text.into()));
        self
    }
}

impl From<String> for Sentence {
    fn from(text: String) -> Self {
        Self(vec![Phrase::Text(text)])
    }
}

impl From<&str> for Sentence {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<Step> for Sentence {
    fn from(step: Step) -> Self {
        Self(vec![Phrase::Step(step)])
    }
}
