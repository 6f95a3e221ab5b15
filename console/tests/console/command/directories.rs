//! What the commands do to directories.

use std::fs;
use std::path::Path;

use super::support::*;

fn stopped_shop() -> Program {
    let mut shop = Program::shop();

    shop.stop();
    shop
}

fn entries(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());

    let mut names: Vec<_> = names.collect();
    names.sort();
    names
}

#[test]
fn reading_copying_and_refusing_leave_the_data_file_unchanged() {
    let shop = stopped_shop();
    let before = fs::read(shop.data_file()).unwrap();

    for (line, status) in [
        ("topics", 0),
        ("groups orders mail", 0),
        ("tail orders", 0),
        ("retries orders mail", 0),
        ("dead-letters orders billing", 0),
        ("verify", 0),
        ("backup declined", DECLINED),
        ("salvage declined", DECLINED),
        ("compact", DECLINED),
        ("seek orders mail --to latest", DECLINED),
        ("backup copy --yes", 0),
        ("salvage salvaged --yes", 0),
    ] {
        shop.command(line).exits(status);
        assert!(fs::read(shop.data_file()).unwrap() == before, "{line}");
    }

    assert_eq!(entries(shop.root.path()), ["copy", "data", "salvaged"]);
}

#[test]
fn backup_of_either_target_and_compaction_keep_the_records() {
    let mut shop = Program::shop();
    let root = shop.root.path().to_owned();

    let live = shop.command("backup live --yes --json").succeeds();
    assert_eq!(live.json()["path"], root.join("live").to_str().unwrap());
    shop.command("backup ../outside --yes").exits(USAGE);

    shop.stop();
    fs::create_dir(root.join("empty")).unwrap();
    shop.command("backup empty --yes").succeeds();

    let old_bytes = fs::metadata(shop.data_file()).unwrap().len();
    let report = shop.command("compact --yes --json").succeeds().json();
    let new_bytes = fs::metadata(shop.data_file()).unwrap().len();
    assert_eq!(report["old_bytes"], old_bytes);
    assert_eq!(report["new_bytes"], new_bytes);

    for name in ["live", "empty", "data"] {
        let run = |line| in_directory(&root.join(name), line).succeeds();

        assert_eq!(run("verify --json").json()["intact"], true);
        run("tail orders").prints("cheese");
    }
}

#[test]
fn mistakes_and_failures_create_no_directory() {
    let shop = stopped_shop();
    let root = shop.root.path();
    fs::create_dir(root.join("empty")).unwrap();

    for directory in ["mistyped", "empty"] {
        for line in [
            "topics",
            "seek orders mail --to latest",
            "verify",
            "compact",
            "backup new",
            "salvage new",
        ] {
            let mut command = in_directory(directory.as_ref(), line);
            command.arg("--yes").current_dir(root).exits(NOT_FOUND);
        }
    }

    for line in ["backup --yes", "salvage --yes"] {
        let copy_to = |path| shop.command(line).arg(path).exits(USAGE);

        copy_to("no/parent").notes("its parent does not exist");
        copy_to("data").notes("it is not empty");
    }

    // A salvage cannot tell a file without any known row from one of another version.
    fs::write(shop.data_file(), [7; 8192]).unwrap();
    shop.command("salvage new --yes").exits(1);
    shop.command("salvage empty --yes").exits(1);

    assert_eq!(entries(root), ["data", "empty"]);
    assert_eq!(entries(&root.join("empty")), [""; 0]);
}

/// The library has created the directory by the time that it fails to write.
#[cfg(unix)]
#[test]
fn copy_that_cannot_be_written_is_removed() {
    let shop = stopped_shop();

    for line in ["backup new", "salvage new", "compact"] {
        let mut shell = std::process::Command::new("sh");
        let script = r#"trap "" XFSZ; ulimit -f 1; exec "$0" --dir data --yes $1"#;
        shell.args(["-c", script, env!("CARGO_BIN_EXE_ringlog"), line]);

        let printed = shell.current_dir(&shop.root).exits(1);
        printed.notes("disk is full").notes("another disk");
        assert_eq!(entries(shop.root.path()), ["data"]);
    }
}

#[test]
fn directory_of_another_version_is_not_reported_as_damaged() {
    let shop = stopped_shop();

    // Each of redb's two commit slots starts with the version of its format.
    let mut bytes = fs::read(shop.data_file()).unwrap();
    bytes[64] += 1;
    bytes[192] += 1;
    fs::write(shop.data_file(), bytes).unwrap();

    for line in ["verify", "topics", "backup new", "compact --yes"] {
        let printed = shop.command(line).exits(1);
        printed.notes("use the version that wrote it");
        assert!(!printed.stderr.contains("salvage"), "{printed:?}");
    }
}

#[test]
fn damage_is_found_by_verify_and_salvage_reports_the_loss() {
    let mut program = Program::durable();
    publish_around_marker(&program.topic("t", config().durable()));
    let intact = program.topic("intact", config().durable());
    publish(&intact, ["kept"]);
    program.stop();
    program.damage_marker();

    for line in ["verify", "topics", "compact --yes"] {
        let printed = program.command(line).exits(UNHEALTHY);
        printed.notes("ringlog --dir data salvage NEW_DIRECTORY");
        printed.notes("a checksum does not match");
        assert!(!printed.stderr.contains("::"), "{printed:?}");
    }
    let verdict = program.command("verify --json").exits(UNHEALTHY);
    assert_eq!(verdict.json()["intact"], false);

    let salvage = program.command("salvage new --yes").exits(PARTIAL);
    salvage.prints("Topic `t` has lost record 0@1.");
    let report = program.command("salvage other -y --json").exits(PARTIAL);
    assert_eq!(report.json()["lost_records"][0]["topic"], "t");

    let run = |line| in_directory(&program.root.path().join("new"), line).succeeds();
    run("verify").prints("no damage");
    run("tail intact").prints("kept");
    run("tail t")
        .prints("(the record at offset 1 cannot be read: the data was lost before a salvage)");
}

#[test]
fn directory_of_a_running_program_is_locked() {
    let shop = Program::shop();

    for line in ["topics", "verify", "compact", "salvage new", "backup new"] {
        let mut command = in_directory(&shop.directory(), line);
        let printed = command.arg("-y").current_dir(&shop.root).exits(UNREACHABLE);
        printed.notes("Stop the program");
    }

    assert_eq!(entries(shop.root.path()), ["data"]);
}

#[test]
fn wrong_kind_of_target_says_what_to_do() {
    let mut shop = Program::shop();

    for line in ["verify", "salvage new", "compact"] {
        shop.command(line).exits(USAGE).notes("Stop the program");
    }

    shop.stop();
    for line in [
        "diagnose",
        "tail orders --follow",
        "redrive orders billing --all",
        "delete-dead-letters orders billing --all",
        "retry-now orders mail 0@0",
        "dead-letter-now orders mail 0@0",
    ] {
        shop.command(line).exits(USAGE).notes("Start the program");
    }

    shop.command("topics --url http://localhost/").exits(USAGE);
}
