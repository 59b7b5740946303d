//! Files as editors and PowerShell save them, and the paths in configuration files.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use super::*;

/// Returns `text` as it is, as Notepad saves it, and as PowerShell does.
fn encode(text: &str) -> [Vec<u8>; 3] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [text.into(), windows.clone().into(), windows.encode_utf16().flat_map(u16::to_le_bytes).collect()]
}

fn write_private(path: &Path, bytes: impl AsRef<[u8]>) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, bytes).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
}

/// Runs a command in `dir`, whose subdirectory `home` is the home directory.
fn run_in(dir: &Path, line: &str) -> Run {
    let args: Vec<&str> = line.split(' ').collect();
    finish(command(&args).current_dir(dir).env("HOME", dir.join("home")).output().unwrap())
}

#[test]
fn key_list_gives_the_slots_of_redis_in_every_encoding() {
    for bytes in encode("foo\n\nbar\n") {
        // From redis-server: CLUSTER KEYSLOT.
        assert_eq!(run_with_stdin(&["slot", "of-key", "-"], &bytes).stdout, "12182  foo\n 5061  bar\n");
        let compared = run_with_stdin(&["compare", "--nodes=2", "--to=3", "--family=slots", "--keys=-"], &bytes);
        assert!(compared.stdout.contains("2 keys, 2 requests"), "{}{}", compared.stdout, compared.stderr);
    }
}

#[test]
fn every_file_gives_one_result_in_every_encoding() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_private(&dir.join("topology"), example());
    let authority = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert.pem();
    let statistics: Vec<String> = (0..16384).map(|slot| format!("{slot},{}\n", slot / 4000)).collect();
    // A command that needs a controller has read its file once it fails to connect, with the exit code 6.
    for (line, text, code) in [
        ("plan create --add 1 --offline file", example(), 0),
        ("plan create --add 1 --offline file", "a 10.0.0.1:1@2 master - 0 0 1 connected 0-16383\n".to_owned(), 0),
        ("plan create --add 1 --offline topology --zones file", "10.0.0.1,eu\n".to_owned(), 0),
        ("plan create --add 1 --offline topology --zones file", "'10.0.0.1' = 'eu'\n".to_owned(), 0),
        (
            "plan create --rebalance=keys --offline topology --stats file",
            format!("slot,keys\n{}", statistics.concat()),
            0,
        ),
        ("config show --client-config file", "cluster = 'shop'\n".to_owned(), 0),
        ("config show --token-file file", "sk_a_b\n".to_owned(), 0),
        ("config show --cacert file", authority, 0),
        ("serve --print-config --config file", "log_level = 'warn'\n".to_owned(), 0),
        ("apply --dry-run --timeout 1s -f file", "nodes = ['a:1']\nreplicas = 0\n".to_owned(), 6),
    ] {
        let [clean, saved @ ..] = encode(&text).map(|bytes| {
            write_private(&dir.join("file"), bytes);
            let run = run_in(dir, line);
            assert_eq!(run.code, code, "{line}: {}", run.stderr);
            // These lines have the time of the run.
            run.stdout
                .lines()
                .filter(|line| !line.contains(" ago") && !line.contains("expires in"))
                .collect::<Vec<_>>()
                .join("\n")
        });
        assert_eq!(saved, [clean.clone(), clean], "{line}");
    }
}

#[test]
fn paths_in_a_file_do_not_depend_on_the_current_directory() {
    let dir = tempfile::tempdir().unwrap();
    let dir = &dir.path().canonicalize().unwrap();
    let root = dir.display();
    write_private(&dir.join("etc/c.toml"), "data_dir = '~/state'\npeer_secret_file = 'secret'\njoin_ca_file = '/ca'");
    assert_eq!(
        run_in(dir, "serve --print-config --config etc/c.toml").stdout,
        format!("data_dir = \"{root}/home/state\"\njoin_ca_file = \"/ca\"\npeer_secret_file = \"{root}/etc/secret\"\n")
    );
    for (line, text, expected) in [
        ("serve --insecure-dev --data-dir=d", "[redis]\npassword_file = 'x'", "etc/x"),
        ("serve --data-dir=d", "[redis.tls]\nca = '~/x'", "home/x"),
        ("serve --data-dir=d", "[[redis.access]]\nservers = ['a']\npassword_file = 'x'", "etc/x"),
        ("serve --data-dir=d --public-url=https://a", "[oidc]\nissuer = 'a'\nclient_id = 'a'\nca_file = 'x'", "etc/x"),
        ("config show", "token_file = '~/x'", "home/x"),
        ("config show", "cacert = 'x'", "etc/x"),
    ] {
        write_private(&dir.join("etc/c.toml"), text);
        let flags = if line.starts_with("serve") { "--listen=127.0.0.1:0 --config" } else { "--client-config" };
        let run = run_in(dir, &format!("{line} {flags} etc/c.toml"));
        assert!(run.stderr.contains(&format!("{root}/{expected}: No such file")), "{text}: {}", run.stderr);
    }
    for path in ["~root/state", "$HOME/state"] {
        write_private(&dir.join("etc/c.toml"), format!("data_dir = '{path}'"));
        assert!(run_in(dir, "serve --print-config --config etc/c.toml").stderr.contains("not expanded"), "{path}");
    }
}

#[test]
fn directory_flag_expands_the_tilde_unless_that_directory_exists() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(run_in(dir.path(), "init --dir=~/group --host=a").code, 0);
    assert!(dir.path().join("home/group/client.toml").exists());
    fs::create_dir_all(dir.path().join("~/state")).unwrap();
    let refused = run_in(dir.path(), "serve --print-config --data-dir=~/state");
    assert!(refused.code == 2 && refused.stderr.contains("./~/state exists"), "{}", refused.stderr);
}
