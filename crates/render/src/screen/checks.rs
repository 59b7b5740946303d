//! The `CHECKS` section of a plan's text form.

use std::fmt::Write as _;

use slotkeeper_core::domain::{CheckLevel, FindingCode};
use slotkeeper_core::wire::FindingView;

use super::Screen;
use crate::short_ids::ShortIds;
use crate::text::{Style, WIDTH, escape, wrap};

impl Screen<'_> {
    pub(super) fn checks(&self, names: &ShortIds) -> String {
        let count = |level| self.plan.checks.iter().filter(|check| check.level == level).count();
        let ok = count(CheckLevel::Ok);
        let warn = count(CheckLevel::Warn);
        let fail = count(CheckLevel::Fail);
        let warn_style = if warn > 0 { Style::Warn } else { Style::Good };
        let fail_style = if fail > 0 { Style::Bad } else { Style::Good };
        let mut text = format!(
            "CHECKS   ok {ok}   {}   {}\n",
            self.paint(warn_style, &format!("WARN {warn}")),
            self.paint(fail_style, &format!("FAIL {fail}"))
        );
        let shown = self.shown_checks();
        let width = shown.iter().map(|check| check.code.as_str().len()).max().unwrap_or(0);
        let messages = self.plan.checks.iter().map(|check| check.message.as_str());
        let names = names.for_texts(messages);
        for check in shown {
            let (level, style) = match check.level {
                CheckLevel::Ok => ("ok  ", Style::Good),
                CheckLevel::Warn => ("WARN", Style::Warn),
                CheckLevel::Fail => ("FAIL", Style::Bad),
            };
            // An approver must accept some warnings by name, with `--ack`.
            let needs = if self.plan.awaits_ack(check) { "  [needs ack]" } else { "" };
            let start = format!(" {:width$}  ", check.code);
            // Continuation lines align with the message. Before `start` come two spaces and the level's four
            // characters.
            let indent = 6 + start.chars().count();
            let body = format!("{}{needs}", names.shorten(&escape(&check.message)));
            let lines = if self.wide { vec![body] } else { wrap(&body, WIDTH - indent) };
            let _ = writeln!(text, "  {}{start}{}", self.paint(style, level), lines[0]);
            for line in &lines[1..] {
                let _ = writeln!(text, "{:indent$}{line}", "");
            }
        }
        text
    }

    /// Returns the checks to list: by default, those that did not pass. Faults are listed with the changes instead.
    pub(super) fn shown_checks(&self) -> Vec<&FindingView> {
        let checks = self.plan.checks.iter().filter(|check| check.code != FindingCode::Fault);
        checks.filter(|check| self.is_detailed() || check.level != CheckLevel::Ok).collect()
    }
}
