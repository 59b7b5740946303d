//! The page of the web console that begins, lists and ends maintenance. `maintenance.html` calls the methods.
//!
//! A maintenance is `requested` while the controller switches its primaries over, then `granted`, and `restoring` while
//! the former primaries take over again.

use askama::Template;
use slotkeeper_core::domain::{Instant, MaintenanceState, Permission};
use slotkeeper_core::wire::{ClusterView, MaintenanceView, WhoAmI};

use super::Form;
use super::form::{Button, Buttons};
use super::text::{ToHtml, Words};

#[derive(Template)]
#[template(path = "maintenance.html")]
pub struct MaintenancePage<'a> {
    pub cluster: ClusterView,
    /// What the submitted request still waits for.
    pub pending: Option<String>,
    pub now: Instant,
    pub user: &'a WhoAmI,
    pub form: &'a Form,
}

impl MaintenancePage<'_> {
    /// Disables `buttons` unless the user may begin and end maintenance.
    fn require(&self, buttons: Vec<Button>) -> Buttons {
        Buttons { buttons: buttons.into_iter().map(|button| button.require(self.user, Permission::Maintain)).collect() }
    }

    fn begin_button(&self) -> Buttons {
        self.require(vec![Button::new("begin", "Begin maintenance", "primary")])
    }

    /// Returns the buttons of one maintenance. The first argument of a button is the `op` that its form submits.
    fn buttons_of(&self, maintenance: &MaintenanceView) -> Buttons {
        let end = Button::new("end", "End", "");
        let restore = Button::new("restore", "End and restore primaries", "");
        self.require(match maintenance.state {
            MaintenanceState::Requested => {
                vec![Button::new("continue", "Continue", "primary"), Button::new("end", "Cancel", "")]
            }
            MaintenanceState::Granted => vec![end, restore, Button::new("force", "End without waiting", "danger")],
            MaintenanceState::Restoring => vec![restore, end],
        })
    }
}
