//! A test driver whose nodes can be queried but not changed.
//!
//! A test implements the three methods of [`ObserveOnlyDriver`], and gets the whole of [`Driver`] and [`NodeAdmin`]
//! from the blanket implementations below.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use slotkeeper_core::domain::{
    ActionKind, Address, ClusterId, DriverKind, NodeId, Route, RouteMethods, Sample, ShardId, SlotSet, Timing, Topology,
};

use super::hold::Holder;
use super::nodes::{Candidate, Depth, Discovery, NodesError, OtherMigrations, Resize, Survey};
use super::reading::Reading;
use super::{Driver, DriverError, Job, LeaseGuard, NodeAdmin};

/// Supplies the survey and sample results of a test driver. Discovery, inspection and execution panic.
pub trait ObserveOnlyDriver: Send + Sync {
    /// Returns the result that [`NodeAdmin::survey`] should report.
    fn survey<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Survey>;
    /// Called with the depth of each survey.
    fn record_depth(&self, _: Depth) {}
    /// Returns the result that [`NodeAdmin::sample`] should report.
    fn sample<'a>(&'a self, slots: &'a SlotSet) -> BoxFuture<'a, Sample>;
}

impl<T: ObserveOnlyDriver> Driver for T {
    fn kind(&self) -> DriverKind {
        DriverKind::Redis
    }

    fn execute<'a>(&'a self, _: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
        unreachable!("unexpected execute")
    }

    fn nodes(&self) -> Option<&dyn NodeAdmin> {
        Some(self)
    }

    fn verify<'a>(&'a self, _: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
        unreachable!("unexpected verify")
    }
}

impl<T: ObserveOnlyDriver> NodeAdmin for T {
    fn big_key_bytes(&self) -> u64 {
        64 << 20
    }

    fn sends_credentials_to(&self, _: &Address) -> bool {
        false
    }

    fn discover<'a>(&'a self, _: &'a Address, _: &'a [Address]) -> BoxFuture<'a, Result<Discovery, NodesError>> {
        unreachable!("unexpected discover")
    }

    fn resolve<'a>(&'a self, _: &'a Address) -> BoxFuture<'a, Result<Vec<Address>, NodesError>> {
        unreachable!("unexpected resolve")
    }

    fn identify<'a>(&'a self, _: &'a Topology, _: &'a Address) -> BoxFuture<'a, Result<NodeId, NodesError>> {
        unreachable!("unexpected identify")
    }

    fn read_view<'a>(&'a self, _: &'a Address) -> BoxFuture<'a, Result<Reading, NodesError>> {
        unreachable!("unexpected read_view")
    }

    fn check_unused<'a>(&'a self, _: &'a Address) -> BoxFuture<'a, Result<(), NodesError>> {
        unreachable!("unexpected check_unused")
    }

    fn read_resizes<'a>(
        &'a self,
        _: &'a Topology,
        _: &'a [ShardId],
    ) -> BoxFuture<'a, Result<BTreeMap<ShardId, Resize>, NodesError>> {
        unreachable!("unexpected read_resizes")
    }

    fn mark_resizes<'a>(
        &'a self,
        _: &'a Topology,
        _: &'a BTreeMap<ShardId, Option<Resize>>,
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn find_holder<'a>(&'a self, _: Option<&'a ClusterId>, _: &'a Address) -> BoxFuture<'a, Option<Holder>> {
        Box::pin(std::future::ready(None))
    }

    fn find_other_migrations<'a>(&'a self, _: &'a Topology) -> BoxFuture<'a, OtherMigrations> {
        Box::pin(std::future::ready(OtherMigrations::default()))
    }

    fn survey<'a>(&'a self, topology: &'a Topology, depth: Depth) -> BoxFuture<'a, Survey> {
        self.record_depth(depth);
        ObserveOnlyDriver::survey(self, topology)
    }

    fn sample<'a>(&'a self, _: &'a Topology, slots: &'a SlotSet) -> BoxFuture<'a, Sample> {
        ObserveOnlyDriver::sample(self, slots)
    }

    fn read_busy_us<'a>(&'a self, _: &'a Topology) -> BoxFuture<'a, BTreeMap<u16, u64>> {
        Box::pin(std::future::ready(BTreeMap::new()))
    }

    fn select_methods<'a>(&'a self, _: &'a Topology, _: &'a BTreeSet<Route>) -> BoxFuture<'a, RouteMethods> {
        Box::pin(std::future::ready(RouteMethods::new()))
    }

    fn measure_timing<'a>(&'a self, _: &'a Topology, _: &'a BTreeSet<ShardId>) -> BoxFuture<'a, Timing> {
        Box::pin(std::future::ready(Timing::default()))
    }

    fn rehearse<'a>(&'a self, _: &'a Topology, _: &'a BTreeSet<Route>, _: &'a Sample) -> BoxFuture<'a, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn check_returning<'a>(
        &'a self,
        _: &'a Topology,
        _: &'a Topology,
        _: &'a Survey,
        _: &'a NodeId,
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(std::future::ready(Ok(())))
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
        unreachable!("unexpected inspect")
    }

    fn check_membership<'a>(
        &'a self,
        _: &'a Topology,
        _: &'a Topology,
        _: &'a Survey,
        _: &'a [ActionKind],
    ) -> BoxFuture<'a, Vec<NodesError>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn introduce<'a>(
        &'a self,
        _: &'a LeaseGuard,
        _: &'a Survey,
        _: &'a NodeId,
        _: &'a [&'a NodeId],
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        unreachable!("unexpected introduce")
    }
}
