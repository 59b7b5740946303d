//! For tests of what looks at nodes: a driver whose nodes are asked, and never commanded.

use std::collections::BTreeSet;

use futures::future::BoxFuture;

use super::nodes::{Candidate, Depth, Discovery, Forgotten, NodesError, Sample, Survey};
use super::{Driver, DriverError, Job, Mandate, Nodes};
use crate::domain::{Address, DriverKind, NodeId, Route, RouteMethods, ShardId, SlotSet, Topology};

/// What such nodes say. Whatever else is wanted of them ends the test.
pub trait Looked: Send + Sync {
    /// As [`Nodes::survey`].
    fn survey<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Survey>;
    /// As [`Nodes::sample`].
    fn sample<'a>(&'a self, slots: &'a SlotSet) -> BoxFuture<'a, Sample>;
}

impl<T: Looked> Driver for T {
    fn kind(&self) -> DriverKind {
        DriverKind::Redis
    }

    fn execute<'a>(&'a self, _: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
        unreachable!("nothing is moved")
    }

    fn nodes(&self) -> Option<&dyn Nodes> {
        Some(self)
    }

    fn verify<'a>(&'a self, _: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
        unreachable!("nothing is moved")
    }
}

impl<T: Looked> Nodes for T {
    fn big_key_bytes(&self) -> u64 {
        64 << 20
    }

    fn are_fenced(&self) -> bool {
        true
    }

    fn discover<'a>(&'a self, _: &'a Address) -> BoxFuture<'a, Result<Discovery, NodesError>> {
        unreachable!("the cluster is known")
    }

    fn survey<'a>(&'a self, topology: &'a Topology, _: Depth) -> BoxFuture<'a, Survey> {
        Looked::survey(self, topology)
    }

    fn sample<'a>(&'a self, _: &'a Topology, slots: &'a SlotSet) -> BoxFuture<'a, Sample> {
        Looked::sample(self, slots)
    }

    fn select_methods<'a>(&'a self, _: &'a Topology, _: &'a BTreeSet<Route>) -> BoxFuture<'a, RouteMethods> {
        Box::pin(std::future::ready(RouteMethods::new()))
    }

    fn check_repair<'a>(
        &'a self,
        _: &'a Topology,
        _: &'a BTreeSet<ShardId>,
        _: &'a BTreeSet<Route>,
    ) -> BoxFuture<'a, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn inspect<'a>(
        &'a self,
        _: &'a Topology,
        _: &'a Address,
        _: &'a [Address],
    ) -> BoxFuture<'a, Result<Candidate, NodesError>> {
        unreachable!("nobody joins")
    }

    fn admit<'a>(
        &'a self,
        _: &'a Mandate,
        _: &'a Topology,
        _: &'a Candidate,
        _: Option<&'a NodeId>,
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        unreachable!("nobody joins")
    }

    fn serve<'a>(&'a self, _: &'a Topology, _: &'a [Candidate]) -> BoxFuture<'a, Result<(), NodesError>> {
        unreachable!("nobody joins")
    }

    fn forget<'a>(
        &'a self,
        _: &'a Mandate,
        _: &'a Topology,
        _: &'a NodeId,
    ) -> BoxFuture<'a, Result<Forgotten, NodesError>> {
        unreachable!("nobody leaves")
    }
}
