//! The probes of caches and workers, answered by the model. A cache server is a memcached, and its values are not
//! modelled: a job only takes time, and needs its servers.

use std::time::Duration;

use futures::future::{BoxFuture, ready};
use slotkeeper_core::domain::{Address, CacheProcess, ClusterId, HealthPolicy, Node, SlotSet, Version};
use slotkeeper_driver::cache::{Protocol, Remainder, ValueError, ValueJob, ValueMover};
use slotkeeper_driver::health::{CacheServer, ProbeError, Prober, ReplicationSource, WorkerReply, WriteAccess};
use tokio::time::timeout;

use super::admin::ROUND_TRIP;
use super::{Power, Servers};

const JOB_TIME: Duration = Duration::from_secs(3);

impl Servers {
    fn read_power(&self, address: &Address) -> Power {
        self.read().find_at(address).map_or(Power::Silent, |server| server.power)
    }

    async fn reach(&self, policy: &HealthPolicy, address: &Address) -> Result<(), ProbeError> {
        let power = self.read_power(address);
        let time = if power == Power::Silent { Duration::from_millis(policy.timeout_ms) } else { ROUND_TRIP };
        let has_replied = self.await_reply(time).await && power == Power::Running;
        if has_replied { Ok(()) } else { Err(ProbeError::Failed("no reply".to_owned())) }
    }

    async fn run_job(&self, job: &ValueJob, servers: &[&Address]) -> Result<(), ValueError> {
        if timeout(JOB_TIME, job.stop.wait()).await.is_ok() {
            return Err(ValueError::Stopped);
        }
        match servers.iter().find(|address| self.read_power(address) != Power::Running) {
            Some(address) => Err(ValueError::Unavailable(format!("{address} does not reply"))),
            None => Ok(()),
        }
    }
}

impl Prober for Servers {
    fn probe<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, Result<(), ProbeError>> {
        Box::pin(async move { self.reach(policy, &node.into()).await })
    }

    fn probe_worker<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        worker: &'a Address,
        _: &'a ClusterId,
        _: Version,
    ) -> BoxFuture<'a, WorkerReply> {
        Box::pin(async move {
            let is_missing = self.read_power(worker) == Power::Silent;
            if let Err(error) = self.reach(policy, worker).await {
                return WorkerReply { is_missing, ..Err(error).into() };
            }
            let mut model = self.read();
            let Some(server) = model.find_at(worker).filter(|server| server.power == Power::Running) else {
                return Err(ProbeError::Failed("the connection was reset".to_owned())).into();
            };
            let number = server.number;
            let report = model.workers.report(number);
            let result = if model.workers.is_stopping(number) { Err(ProbeError::Stopping) } else { Ok(()) };
            WorkerReply { report, ..result.into() }
        })
    }

    fn probe_cache<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        node: &'a Node,
    ) -> BoxFuture<'a, Result<Option<CacheServer>, ProbeError>> {
        Box::pin(async move {
            self.probe(policy, node).await?;
            Ok(Some(CacheServer { protocol: Protocol::Memcached, access: WriteAccess::Writable }))
        })
    }

    fn read_process<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, Option<CacheProcess>> {
        Box::pin(async move {
            self.probe(policy, node).await.ok()?;
            let model = self.read();
            let server = model.find_at(&node.into()).filter(|server| server.power == Power::Running)?;
            Some(CacheProcess::Memcached(model.name_process(server)))
        })
    }

    fn refuses_connections<'a>(&'a self, _: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, bool> {
        Box::pin(ready(self.read_power(&node.into()) == Power::Refusing))
    }

    fn sends_credentials_to(&self, _: &HealthPolicy, _: &Node) -> bool {
        false
    }

    fn find_access<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        node: &'a Node,
    ) -> BoxFuture<'a, Result<Box<dyn ValueMover>, ProbeError>> {
        Box::pin(async move {
            self.probe(policy, node).await?;
            let mover: Box<dyn ValueMover> = Box::new(self.clone());
            Ok(mover)
        })
    }

    fn flush<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, Result<(), ProbeError>> {
        self.probe(policy, node)
    }

    fn read_replication_source<'a>(
        &'a self,
        _: &'a HealthPolicy,
        node: &'a Node,
    ) -> BoxFuture<'a, Result<Option<ReplicationSource>, ProbeError>> {
        panic!("the controller has sent ROLE to the memcached server {node}")
    }

    fn set_replication_source<'a>(
        &'a self,
        _: &'a HealthPolicy,
        node: &'a Node,
        _: Option<&'a Node>,
    ) -> BoxFuture<'a, Result<(), ProbeError>> {
        panic!("the controller has sent REPLICAOF to the memcached server {node}")
    }
}

impl ValueMover for Servers {
    fn move_values<'a>(
        &'a self,
        job: &'a ValueJob,
        source: &'a Address,
        slots: &'a SlotSet,
    ) -> BoxFuture<'a, Vec<Remainder>> {
        Box::pin(async move {
            match self.run_job(job, &[source]).await {
                Ok(()) => Vec::new(),
                Err(error) => vec![Remainder { slots: slots.clone(), error }],
            }
        })
    }

    fn fill_replica<'a>(
        &'a self,
        job: &'a ValueJob,
        primary: &'a Address,
        replica: &'a Address,
    ) -> BoxFuture<'a, Result<Option<String>, ValueError>> {
        Box::pin(async move { self.run_job(job, &[primary, replica]).await.map(|()| None) })
    }
}
