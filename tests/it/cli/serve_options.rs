//! Every option of `serve` is a flag, an environment variable and a configuration key.

use super::*;

/// Returns the long flags in `serve --help`, without their dashes.
fn listed_options() -> Vec<String> {
    let help = run(&["serve", "--help"]).stdout;
    let flags = help.lines().filter_map(|line| line.strip_prefix("      --")?.split([' ', '[']).next());
    flags.map(str::to_owned).collect()
}

fn serve(flags: &[&str], variable: Option<(&str, &str)>, file: &str) -> Run {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("c.toml"), file).unwrap();
    let mut command = command(&["serve"]);
    finish(command.args(flags).envs(variable).env("SLOTKEEPER_CONFIG", "c.toml").current_dir(&dir).output().unwrap())
}

#[test]
fn every_option_has_three_sources_in_order_of_precedence() {
    // Each option uses the first pair of values that its parser accepts.
    let samples = [
        ["/a", "/b"],
        ["1", "2"],
        ["true", "false"],
        ["json", "text"],
        ["warn", "info"],
        ["1s", "2s"],
        ["https://a", "https://b"],
    ];
    let options = listed_options();
    assert!(options.len() >= 23, "{options:?}");
    for option in options.iter().filter(|option| !["config", "print-config"].contains(&option.as_str())) {
        let key = option.replace('-', "_");
        let name = format!("SLOTKEEPER_{}", key.to_uppercase());
        let line = |value: &str| format!("{key} = \"{value}\"\n");
        let effective = |flag: Option<&str>, variable: Option<&str>, file: Option<&str>| {
            let flag = flag.map(|value| format!("--{option}={value}"));
            let flags: Vec<&str> = flag.as_deref().into_iter().chain(["--print-config"]).collect();
            serve(&flags, variable.map(|value| (&*name, value)), &file.map(line).unwrap_or_default()).stdout
        };
        let sample = samples.iter().find(|[_, value]| effective(Some(value), None, None) == line(value));
        let [low, high] = *sample.unwrap_or_else(|| panic!("add sample values for --{option}"));
        assert_eq!(effective(None, None, Some(low)), line(low));
        assert_eq!(effective(None, Some(high), Some(low)), line(high));
        assert_eq!(effective(Some(high), Some(low), Some(low)), line(high));
    }
}

#[test]
fn help_lists_only_documented_server_options() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/configuration.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, controller) = page.split_once("\n## Controller\n").unwrap();
    for option in listed_options() {
        assert!(controller.contains(&format!("`--{option}")), "--{option} is missing from configuration.md");
    }
    let help = run(&["serve", "--help"]).stdout;
    assert!(!help.contains("Global options") && !help.contains("--endpoint"), "{help}");
}

#[test]
fn file_accepts_integers_booleans_and_arrays() {
    let run =
        serve(&["--print-config"], None, "allow_plaintext = true\ninitial_members = ['1=a:1', '2=b:1']\nmember_id = 2");
    let mut lines: Vec<&str> = run.stdout.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["allow_plaintext = \"true\"", "initial_members = \"1=a:1,2=b:1\"", "member_id = \"2\""]);
}

#[test]
fn invalid_options_exit_with_code_2() {
    // 192.0.2.0/24 is reserved for documentation, so a start that passes validation fails to bind.
    for (flags, file, error) in [
        ("", "log_level = 'loud'", "c.toml: `log_level`: invalid value 'loud'"),
        ("", "allow_plaintext = 'maybe'", "c.toml: `allow_plaintext`: invalid value"),
        ("", "config = 'other.toml'", "unknown key `config`"),
        ("", "[listen]", "`listen`: expected a string"),
        ("", "[redis]\nusrname = 'a'", "usrname"),
        ("--cert a.pem", "", "--cert is a client option"),
        ("--member-id=0", "", "expected a positive integer"),
        ("--member-id=-1", "", "expected a positive integer"),
        ("--member-id=pod", "", "expected a positive integer"),
        ("--peer-listen=localhost", "", "--peer-listen \"localhost\""),
        ("--tls-cert-file=a", "", "needs both"),
        ("--peer-tls-cert-file=a --peer-tls-key-file=b", "", "--peer-tls-ca-file"),
        ("--allow-plaintext=false", "allow_plaintext = true", "set --tls-cert-file"),
        ("--tls-cert-file=a --tls-key-file=b --peer-listen=192.0.2.1:2", "", "set --peer-tls-cert-file"),
        ("--tls-cert-file=missing.pem --tls-key-file=b", "", "TLS file missing.pem"),
        ("--tls-cert-file=a --tls-key-file=/etc/passwd", "", "world-readable"),
        ("--allow-plaintext --admin-token-file=a --initial-admin-token-file=b", "", "mutually exclusive"),
    ] {
        let flags: Vec<&str> = flags.split_whitespace().chain(["--data-dir=d", "--listen=192.0.2.1:1"]).collect();
        let run = serve(&flags, None, file);
        assert!(run.code == 2 && run.stderr.contains(error), "{flags:?} {file}: {}", run.stderr);
    }
}

#[test]
fn print_config_redacts_the_webhook_url() {
    for (url, printed) in [("https://user:secret@a/secret?secret", "https://a/REDACTED"), ("a/secret", "REDACTED")] {
        let run = serve(&["--print-config", "--webhook-url", url], None, "");
        assert_eq!(run.stdout, format!("webhook_url = \"{printed}\"\n"));
    }
}

#[test]
fn startup_errors_use_the_log_format_and_ignore_the_filter() {
    for (flags, file, error) in [
        ("--log-format=json", "not toml", "c.toml"),
        ("", "log_format = 'json'\n[redis]\nusrname = 'a'", "usrname"),
        ("--listen=0.0.0.0:1 --webhook-url=http://a", "log_format = 'json'", "requires --public-url"),
        ("--log-format=json --listen=192.0.2.1:1 --allow-plaintext", "", "192.0.2.1:1"),
    ] {
        let flags: Vec<&str> = flags.split_whitespace().chain(["--data-dir=d"]).collect();
        let run = serve(&flags, Some(("SLOTKEEPER_LOG", "off")), file);
        let line: serde_json::Value = serde_json::from_str(&run.stderr).expect(&run.stderr);
        assert!(run.code != 0 && line["level"] == "ERROR", "{line}");
        assert!(line["fields"]["message"].as_str().unwrap().contains(error), "{line}");
    }
}
