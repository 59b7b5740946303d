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
/// Classic migration has `before-` and `after-` points for `import`, `migrate`, `drain`, `own`, `release`, `announce`,
/// `close-source`, `close-target` and `compare`, which compares keys that exist on both nodes. It also has `in-drain`
/// after each round of keys. `before-veto` comes after the voters were read, and `before-own` after the veto.
///
/// Atomic migration has `before-ask` and `after-ask` around the start command, `in-task` at every poll, and
/// `after-task`.
#[derive(Clone, Default)]
pub struct Failpoints(Option<Hook>);

impl Failpoints {
    /// Installs a hook. The driver passes it the failpoint's name and awaits the result.
    pub fn new(hook: impl Fn(&'static str) -> BoxFuture<'static, ()> + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(hook)))
    }

    pub(crate) async fn reach(&self, name: &'static str) {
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
