//! Renders hints for the console. A hint marks each command with backticks.

use std::fmt::Write as _;

use super::text::{Markup, escape};

/// The commands that have a button, and its label. A command matches the first entry that it begins with.
const BUTTONS: [(&str, &str); 7] = [
    ("plan create --repair", "Propose repair"),
    ("plan refresh", "Refresh plan"),
    ("node remove", "Remove node"),
    ("rollout resume", "Resume"),
    ("rollout abort", "Abort"),
    ("rollout rollback", "Roll back"),
    ("rollout pause", "Pause"),
];

/// Renders `text`, with the console's buttons and pages in place of the commands that do the same.
pub fn hint(text: &str) -> Markup {
    let mut html = String::new();
    let mut parts = text.split('`');
    while let Some(prose) = parts.next() {
        let Some(command) = parts.next() else {
            let _ = write!(html, "{}", escape(prose));
            break;
        };
        let (prose, replacement) = match (prose.strip_suffix("run "), replace(command)) {
            (Some(prose), Some(replacement)) => (prose, replacement),
            _ => (prose, format!("<code>{}</code>", escape(command))),
        };
        let _ = write!(html, "{}{replacement}", escape(prose));
    }
    Markup(html)
}

/// Returns what to do in the console instead of running `command`, as HTML.
fn replace(command: &str) -> Option<String> {
    match command {
        "slotkeeper check" => return Some("open the cluster page".to_owned()),
        "plan create" => return Some("choose <b>Add or drain nodes</b> and propose the empty form".to_owned()),
        // An aborted plan has another button than an open one.
        "plan refresh PLAN" => return Some("choose <b>Propose the rest</b> on the plan's page".to_owned()),
        _ => {}
    }
    let (rest, label) = BUTTONS.iter().find_map(|(prefix, label)| Some((command.strip_prefix(prefix)?, label)))?;
    let rest = rest.trim();
    Some(match rest.strip_prefix("--ack ") {
        Some(ack) => format!("choose <b>{label}</b> and acknowledge <code>{}</code>", escape(ack)),
        None if rest.is_empty() => format!("choose <b>{label}</b>"),
        None => format!("choose <b>{label}</b> on the page of {}", escape(rest)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_become_buttons_and_the_rest_is_escaped() {
        for (text, html) in [
            ("run `plan create --repair`, which closes it", "choose <b>Propose repair</b>, which closes it"),
            ("run `node remove h:1`", "choose <b>Remove node</b> on the page of h:1"),
            (
                "run `rollout resume --ack <x>` or run `rollout abort`",
                "choose <b>Resume</b> and acknowledge <code>&#60;x&#62;</code> or choose <b>Abort</b>",
            ),
            ("<i> run `redis-cli <b>` `", "&#60;i&#62; run <code>redis-cli &#60;b&#62;</code> <code></code>"),
        ] {
            assert_eq!(hint(text).0, html);
        }
    }
}
