//! Finds the commands and acknowledgements in slotkeeper's text output. This module is pure.

/// The arguments of a slotkeeper command.
pub type Words = Vec<String>;
/// Commands that run one after the other.
pub type Sequence = Vec<Words>;

/// Returns the alternatives of each hint and error. One that asks to wait or to do a chore has none.
pub fn list_advice(output: &str) -> Vec<Vec<Sequence>> {
    list_messages(output).iter().map(|message| list_alternatives(message)).collect()
}

/// Returns the hints and errors, with the wrapped lines of each joined. Leaves out the hints of progress lines, which
/// are out of date when the command has ended.
fn list_messages(output: &str) -> Vec<String> {
    let mut messages: Vec<String> = Vec::new();
    let mut open_indent = None;
    let mut is_progress = false;
    for line in output.lines() {
        let text = line.trim_start();
        let indent = line.len() - text.len();
        if indent == 0 {
            is_progress = text.starts_with("running, ") || text.starts_with("running (aborting), ");
        }
        if is_progress {
            open_indent = None;
        } else if text.starts_with("hint:") || text.starts_with("error") {
            messages.push(text.to_owned());
            open_indent = Some(indent);
        } else if let Some(last) = messages.last_mut()
            && open_indent.is_some_and(|open| indent > open || last.starts_with("error"))
        {
            last.extend([" ", text]);
        } else {
            open_indent = None;
        }
    }
    messages
}

fn list_alternatives(message: &str) -> Vec<Sequence> {
    let mut alternatives: Vec<Sequence> = Vec::new();
    let mut prose = String::new();
    for [before, code] in message.split('`').collect::<Vec<_>>().as_chunks().0 {
        prose += before;
        let Some(words) = parse_command(code) else { continue };
        let is_next_step = prose.contains(" then ") && !prose.contains("; or") && !prose.contains("; if");
        match alternatives.last_mut() {
            Some(sequence) if is_next_step => sequence.push(words),
            _ => alternatives.push(vec![words]),
        }
        prose.clear();
    }
    alternatives
}

/// Leaves out `check`, which the operator runs anyway.
fn parse_command(text: &str) -> Option<Words> {
    shlex::split(text.strip_prefix("slotkeeper ")?).filter(|words| !has(words, "check"))
}

/// Returns the command after the last `Next:`.
pub fn find_next(output: &str) -> Option<Words> {
    parse_command(output.rsplit_once("Next: ")?.1.replace("\\\n", " ").lines().next()?)
}

/// Returns the acknowledgements that hints and errors name. Of the two sides of a conflict, it has only the first.
pub fn list_acks(output: &str) -> Vec<String> {
    let mut acks: Vec<String> = Vec::new();
    for rest in list_messages(output).join(" ").split("--ack ").skip(1) {
        let name = rest.split(|c: char| !c.is_alphanumeric() && !"-:".contains(c)).next().unwrap_or_default();
        let name = name.trim_end_matches(':');
        let is_covered = acks.iter().any(|ack| ack == name || (discards_values(ack) && discards_values(name)));
        if !is_covered && name.starts_with(char::is_lowercase) {
            acks.push(name.to_owned());
        }
    }
    acks
}

fn discards_values(ack: &str) -> bool {
    ack.starts_with("discard-values:")
}

/// Returns the first acknowledgement in `text` that settles keys with two values.
pub fn find_discard_ack(text: &str) -> Option<String> {
    text.split(|c: char| !c.is_alphanumeric() && !"-:".contains(c)).find(|word| discards_values(word)).map(String::from)
}

pub fn has(words: &[String], word: &str) -> bool {
    words.iter().any(|own| own == word)
}

/// Returns the values of every occurrence of `flag`.
pub fn list_values<'a>(words: &'a [String], flag: &str) -> Vec<&'a str> {
    let tails = words.split(|word| word == flag).skip(1);
    tails.flat_map(|tail| tail.iter().map(String::as_str).take_while(|word| !word.starts_with('-'))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_have_sequences_and_alternatives() {
        let output = "running, 1/2\n  hint: `slotkeeper old`\nFAIL\n  hint: wait\nnot `slotkeeper x`\n  \
            hint: run `slotkeeper a`, then `slotkeeper b`; if it is gone, then `slotkeeper c`; or `redis-cli d`\n";
        assert_eq!(format!("{:?}", list_advice(output)), r#"[[], [[["a"], ["b"]], [["c"]]]]"#);
    }

    #[test]
    fn acks_name_one_side_of_a_conflict() {
        let output = "error: need --ack a --ack\n  b.\nhint: `--ack discard-values:1`; or `--ack discard-values:2`";
        assert_eq!(list_acks(output), ["a", "b", "discard-values:1"]);
        assert_eq!(find_discard_ack(output).unwrap(), "discard-values:1");
    }
}
