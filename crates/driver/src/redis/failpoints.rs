//! Named points in a migration at which tests inject faults.
//!
//! The driver calls `reach` with a name between its steps. In production, no hook is installed and the call does
//! nothing. A test's hook can pause the driver there, and crash a server or the leader.

use std::fmt;
use std::sync::Arc;

use futures::future::BoxFuture;

type Hook = Arc<dyn Fn(&'static str) -> BoxFuture<'static, ()> + Send + Sync>;

/// An optional hook that runs at every failpoint.
///
/// Classic migration moves keys with `MIGRATE`. It has the points `before-STEP` and `after-STEP` for these steps, where
/// `SETSLOT` stands for `CLUSTER SETSLOT <slot>`:
///
/// - `import`: `SETSLOT IMPORTING` on the target.
/// - `migrate`: `SETSLOT MIGRATING` on the source.
/// - `drain`: moving the keys. The point `in-drain` follows each round of `MIGRATE` commands.
/// - `compare`: comparing the keys that exist on both nodes, after `MIGRATE` has failed with `BUSYKEY`.
/// - `own`: `SETSLOT NODE <target>` on the target, which makes it the owner.
/// - `release`: the same command on the source.
/// - `announce`: the same command on the other primaries.
/// - `close-source` and `close-target`: `SETSLOT STABLE` on that node.
///
/// Just before `own`, the driver names the new owner to some other primaries, so that they would not elect a replica of
/// the source that still claims the slots. The point `before-veto` precedes that.
///
/// In an atomic migration, the servers move whole slots in a background task. `after-copy` follows the copy of their
/// keys, `before-ask` and `after-ask` surround the command that starts the task, `in-task` comes at each poll of its
/// state, and `after-task` after its success.
///
/// Commands that change the membership have one point each, such as `before-meet`, `before-forget` and `before-reset`.
#[derive(Clone, Default)]
pub struct Failpoints(Option<Hook>);

impl Failpoints {
    /// Installs a hook. The driver passes it the failpoint's name and awaits the result.
    pub fn new(hook: impl Fn(&'static str) -> BoxFuture<'static, ()> + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(hook)))
    }

    /// Runs the hook, if there is one. The driver stays at this point until the hook's future completes.
    pub(super) async fn reach(&self, name: &'static str) {
        if let Some(hook) = &self.0 {
            hook(name).await;
        }
    }
}

impl fmt::Debug for Failpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Failpoints(set)" } else { "Failpoints(none)" })
    }
}
