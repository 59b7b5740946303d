//! Gives a new Raft group its first admin token, and optionally a first cluster.
//!
//! Every member calls [`MemberAdmin::bootstrap`] at startup. Only the leader commits these, and the other members wait
//! for them.

use std::io;
use std::time::Duration;

use slotkeeper_core::domain::{ClusterName, ClusterScope, DriverKind, Policy, PrincipalName, Rejection, Role, TokenId};
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use super::tokens::{self, Bearer, FIRST_TOKEN};
use super::{Caller, ControlError, Controller, MemberAdmin, Op};
use crate::raft::RaftError;
use crate::state::{COMMAND_VERSION, Command, State};

/// The longest wait between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The initial configuration of a new group.
#[derive(Clone, Debug)]
pub struct BootstrapConfig {
    /// The driver and policy of a first cluster, named `default`. `None` creates no cluster.
    pub cluster: Option<(DriverKind, Policy)>,
    /// The first admin token, from [`Bearer::read_initial`]. `None` generates one.
    pub admin_token: Option<Bearer>,
}

impl MemberAdmin<'_> {
    /// Waits until the group is bootstrapped. The leader of a new group creates the first admin token, and the cluster
    /// of `config` if there is one. All members may call this concurrently.
    ///
    /// A generated token is committed only after `announce` has succeeded with it, so the group cannot be left with a
    /// token that is stored nowhere. If the commit fails, the next leader announces its own token.
    ///
    /// # Errors
    /// Returns any [`ControlError`] except `Unavailable` and `Timeout`, which are retried.
    pub async fn bootstrap(
        self,
        config: &BootstrapConfig,
        mut announce: impl FnMut(&str) -> io::Result<()> + Send,
    ) -> Result<(), ControlError> {
        // `applied` changes with each applied log entry. `leading` holds the term while this member is the leader.
        let mut applied = self.controller.applied();
        let mut leading = self.controller.leading();
        // Every attempt submits the same token, because an attempt that has timed out may still commit.
        let mut first_token: Option<Op> = None;
        loop {
            // A leader does a linearizable read before it bootstraps. Otherwise, a deposed leader with stale, empty
            // state could conclude that the group is new.
            let leader_term = *leading.borrow_and_update();
            applied.borrow_and_update();
            if let Some(term) = leader_term
                && self.controller.linearize().await.is_ok()
            {
                if self.is_bootstrap_complete(config) {
                    return Ok(());
                }
                // The token exists already if an earlier attempt has failed only to create the cluster.
                let token = if self.is_bootstrapped() {
                    None
                } else if first_token.is_some() {
                    first_token.clone()
                } else {
                    match prepare_first_token(self.controller, config, &mut announce) {
                        Ok(token) => Some(first_token.insert(token).clone()),
                        Err(error) => {
                            error!(%error, "cannot write the first admin token, which the group needs; retrying");
                            sleep(RETRY_INTERVAL).await;
                            continue;
                        }
                    }
                };
                match initialize(self.controller, term, config, token).await {
                    Ok(()) => return Ok(()),
                    Err(ControlError::Unavailable(reason)) => warn!(reason, "bootstrap failed; retrying"),
                    Err(ControlError::Timeout) => warn!("bootstrap timed out; retrying"),
                    Err(error) => return Err(error),
                }
            } else if self.is_bootstrap_complete(config) {
                return Ok(());
            }
            let changed = async {
                tokio::select! {
                    _ = applied.changed() => {}
                    _ = leading.changed() => {}
                }
            };
            _ = timeout(RETRY_INTERVAL, changed).await;
        }
    }

    /// Returns whether the group has a token or has ever had a cluster.
    pub(crate) fn is_bootstrapped(self) -> bool {
        self.controller.read(State::is_bootstrapped)
    }

    fn is_bootstrap_complete(self, config: &BootstrapConfig) -> bool {
        if config.cluster.is_none() {
            return self.is_bootstrapped();
        }
        // `generation_high` is 0 until the first cluster is created, and never falls. A first cluster that was deleted
        // is thus not created again.
        self.controller.read(|state| state.generation_high.0 > 0)
    }
}

/// Returns the operation that creates the first admin token. Announces the token unless `config` supplies it.
fn prepare_first_token(
    controller: &Controller,
    config: &BootstrapConfig,
    announce: &mut impl FnMut(&str) -> io::Result<()>,
) -> io::Result<Op> {
    let id = TokenId::new(FIRST_TOKEN).expect("`FIRST_TOKEN` is a valid token ID");
    let name = PrincipalName::new("admin").expect("`admin` is a valid principal name");
    let clusters = ClusterScope::ALL;
    if let Some(supplied) = &config.admin_token {
        info!("creating a new group with the supplied admin token");
        let secret_sha256 = supplied.secret_sha256.clone();
        return Ok(Op::CreateToken { id, name, role: Role::Admin, clusters, secret_sha256, expires_at: None });
    }
    let (token, bearer) = tokens::new_token(&controller.random().bits(), id, name, Role::Admin, clusters, None);
    announce(&bearer)?;
    Ok(token)
}

/// Creates `token` and the cluster of `config`, provided that this member is still the leader in `term`.
///
/// Each Raft command has a version, so that old and new releases can share a group during an upgrade. A command
/// normally gets the lowest version that has its operation. These get the highest version of this build, so that the
/// new group starts with all features of this build.
async fn initialize(
    controller: &Controller,
    term: u64,
    config: &BootstrapConfig,
    token: Option<Op>,
) -> Result<(), ControlError> {
    let caller = Caller::system("first-start");
    let cluster = config.cluster.clone().map(|(driver, policy)| Op::CreateCluster {
        name: ClusterName::new("default").expect("`default` is a valid cluster name"),
        id: controller.random().cluster_id(),
        driver,
        policy,
    });
    for op in token.into_iter().chain(cluster) {
        controller.inner.clock.wait_until_confirmed().await?;
        let command = Command { version: COMMAND_VERSION, ..controller.stamp(&caller, op) };
        let committed = controller.inner.group.submit_in(term, command).await.map_err(|error| match error {
            // Not all members are known to support that version. `Unavailable` makes `bootstrap` try again.
            RaftError::UnsupportedLevel { .. } => ControlError::Unavailable(error.to_string()),
            error => error.into(),
        })?;
        match committed.applied.outcome {
            // `Exists` means that an earlier attempt has committed this operation.
            Ok(_) | Err(Rejection::Exists { .. }) => {}
            Err(rejection) => return Err(rejection.into()),
        }
    }
    Ok(())
}
