//! Reviews whether the cluster's driver can execute a plan's actions and enforce its limits.

use slotkeeper_core::domain::{Finding, ValueHandling};

use super::ReviewInput;

pub(super) fn check_support(review: &ReviewInput<'_>) -> Finding {
    let driver = review.driver;
    match review.body.actions.iter().find(|action| !driver.can(&action.kind)) {
        None => Finding::DriverSupports(driver),
        Some(action) => Finding::UnsupportedAction { driver, action: action.id },
    }
}

/// Warns about limits that the driver does not enforce.
pub(super) fn find_unenforced_limits(review: &ReviewInput<'_>) -> Option<Finding> {
    let ReviewInput { driver, limits, .. } = *review;
    // The controller cannot limit the slot rate if external tools move the data, because they decide when to start.
    let slots_per_second = if driver.capabilities().external_movers { limits.slots_per_second } else { None };
    let counts_bytes = driver.capabilities().counts_bytes || review.value_handling() == Some(ValueHandling::Moved);
    let bytes_per_second = if counts_bytes { None } else { limits.bytes_per_second };
    let ignores_any = slots_per_second.is_some() || bytes_per_second.is_some();
    ignores_any.then_some(Finding::UnenforcedLimits { driver, slots_per_second, bytes_per_second })
}
