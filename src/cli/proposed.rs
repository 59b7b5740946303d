//! What a change of the desired state led to: the plan to look at next.

use std::fmt::Write as _;

use super::api::Api;
use super::output::{Format, WIDTH, counted, escape, wrap};
use super::settings::Settings;
use crate::domain::CheckLevel;
use crate::wire::PlanRef;
use crate::wire::plan::CheckView;

/// The plan proposed, with what stands against it, or why there is none; empty when none was asked for.
#[must_use]
pub fn sentence(plan: Option<&PlanRef>, no_plan_reason: Option<&str>, settings: &Settings) -> String {
    match (plan, no_plan_reason) {
        (Some(plan), _) => format!(
            "Plan {} is proposed: {}.\n{}Next: slotkeeper{} plan show {}\n",
            plan.id,
            moves(plan.slots),
            failing(&checks(plan, settings), settings.output.format),
            settings.globals(),
            plan.id
        ),
        (None, Some(why)) => format!("No plan is needed: {}.\n", escape(why)),
        (None, None) => String::new(),
    }
}

/// `1 slot moves`, `3 slots move`.
fn moves(slots: u32) -> String {
    format!("{} {}", counted(slots, "slot"), if slots == 1 { "moves" } else { "move" })
}

/// The checks of a plan, which the answer to a change does not have. The change is made: where they cannot be asked for, `plan
/// show` tells them later.
fn checks(plan: &PlanRef, settings: &Settings) -> Vec<CheckView> {
    let asked = Api::open(settings).and_then(|api| api.call(api.cluster.plan(&plan.id).show()));
    asked.map(|plan| plan.checks).unwrap_or_default()
}

/// The checks for which the plan cannot be approved; empty when there are none.
fn failing(checks: &[CheckView], format: Format) -> String {
    let failing: Vec<&CheckView> = checks.iter().filter(|check| check.level == CheckLevel::Fail).collect();
    let mut text = match failing.len() {
        0 => return String::new(),
        1 => "1 check FAILS, and the plan cannot be approved:\n".to_owned(),
        more => format!("{more} checks FAIL, and the plan cannot be approved:\n"),
    };
    let room = if format == Format::Wide { usize::MAX } else { WIDTH - 4 };
    for check in failing {
        let said = escape(&format!("{}: {}", check.name, check.message));
        let _ = writeln!(text, "  {}", wrap(&said, room).join("\n    "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_stands_against_a_plan_is_told_with_it() {
        let check = |name: &str, level, text: &str| {
            let (code, name, text) = ("X1".to_owned(), name.to_owned(), text.to_owned());
            CheckView { code, name, level, message: text, needs_ack: false }
        };
        let fine = [check("reachable", CheckLevel::Ok, "all"), check("durability", CheckLevel::Warn, "lossy")];
        assert_eq!(failing(&fine, Format::Table), "");
        let [ok, warning] = fine;
        let one = [ok, check("memory", CheckLevel::Fail, "h:1 is\u{1b} full"), warning];
        let expected = "1 check FAILS, and the plan cannot be approved:\n  memory: h:1 is\\u{1b} full\n";
        assert_eq!(failing(&one, Format::Table), expected);

        let two = [check("a", CheckLevel::Fail, &"word ".repeat(40)), check("b", CheckLevel::Fail, "c")];
        let said = failing(&two, Format::Table);
        assert!(said.starts_with("2 checks FAIL, and the plan cannot be approved:\n  a: word "), "{said}");
        assert!(said.ends_with("\n  b: c\n") && said.lines().all(|line| line.chars().count() <= WIDTH), "{said}");
        assert_eq!(failing(&two, Format::Wide).lines().count(), 3);
    }
}
