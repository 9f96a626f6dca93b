//! A restore returns one moment, or refuses before it changes anything.

use std::fs;
use std::io::Write;

use super::{BUSY, DAMAGED, History, USAGE};
use crate::support::{World, require_programs, snapshot};

#[test]
fn file_that_is_open_for_writing_stops_the_whole_restore() {
    let world = World::mountable();
    let history = History::new(&world);
    history.write("app/a", "old");
    history.write("app/log", "old");
    history.snapshot("good");
    history.back_up(&[]);
    history.write("app/a", "new");
    let mut log = fs::File::options().append(true).open(history.mount.path("app/log")).unwrap();
    log.write_all(b", and more").unwrap();

    let words = ["open for writing", "app/log", &format!("process {}", std::process::id())];
    history.volume.cairn(&["restore", "app", "--at", "good"]).fails(BUSY, &words);
    history.restore_backup(&["--delete"]).fails(BUSY, &words);
    assert_eq!(history.read("app/a"), "new");

    drop(log);
    history.volume.cairn(&["restore", "app", "--at", "good"]).ok();
    assert_eq!(history.read("app/log"), "old");
}

#[test]
fn newer_names_beside_replaced_files_need_a_choice() {
    let world = World::mountable();
    let history = History::new(&world);
    history.write("work/edited", "old");
    history.write("work/deleted", "old");
    history.snapshot("good");
    history.back_up(&[]);
    let restore = |choice: &[&str]| {
        history.volume.cairn(&[&["restore", "work", "--at", "good"], choice].concat())
    };

    fs::remove_file(history.mount.path("work/deleted")).unwrap();
    history.write("work/newer", "new");
    restore(&[]).ok();
    assert!(history.has("work/deleted") && history.has("work/newer"));

    history.write("work/edited", "new");
    let before = snapshot(&history.mount.path("work"));
    let words = ["work/newer", "--delete", "--keep-newer"];
    restore(&[]).fails(USAGE, &words);
    history.restore_backup(&["--on-conflict", "overwrite"]).fails(USAGE, &words);
    restore(&["--only-deleted"]).ok();
    assert_eq!(before, snapshot(&history.mount.path("work")));

    restore(&["--keep-newer"]).ok();
    assert!(history.read("work/edited") == "old" && history.has("work/newer"));
}

#[test]
fn deletion_by_a_backup_restore_can_be_undone() {
    let world = World::mountable();
    let history = History::new(&world);
    history.write("folder/old", "old");
    history.write("old", "old");
    history.back_up(&[]);
    history.write("folder/newer", "a day of work");

    let printed = history.restore_backup(&["--delete", "--include", "folder"]).ok().stdout;
    assert!(!history.has("folder/newer"));
    history.write("old", "later work");
    let (_, undo) = printed.split_once("To undo this: cairn ").unwrap();
    world.cairn(&undo.split_whitespace().collect::<Vec<_>>()).ok();
    assert_eq!(
        [history.read("folder/newer"), history.read("old")],
        ["a day of work", "later work"]
    );
}

#[test]
fn delete_removes_only_what_the_backup_proves_absent() {
    let world = World::mountable();
    let history = History::new(&world);
    for path in ["a/kept", "a/build.tmp", "a/raw [1]/x", "a/raw 1/x", "b/kept"] {
        history.write(path, "old");
    }
    let id = history.back_up(&["--exclude", "*.tmp", "--exclude", "raw [1]"]);
    let add_newer = || {
        ["a/newer", "a/new/file", "a/new/more.tmp", "b/newer"]
            .map(|path| history.write(path, "new"))
    };
    let check = || {
        assert!(!history.has("a/newer") && !history.has("a/new/file"));
        for path in ["a/build.tmp", "a/raw [1]/x", "a/raw 1/x", "a/new/more.tmp", "b/newer"] {
            assert!(history.has(path), "{path}");
        }
    };

    add_newer();
    fs::remove_dir_all(history.mount.path("a/raw 1")).unwrap();
    history.restore_backup(&["--delete", "--include", "a"]).ok();
    check();
    add_newer();
    history.volume.cairn(&["restore", "a", "--at", &id, "--delete"]).ok();
    check();
}

#[test]
fn name_with_brackets_is_included_literally() {
    let world = World::mountable();
    let history = History::new(&world);
    history.write("scan [1].png", "brackets");
    history.write("scan 1.png", "plain");
    history.back_up(&[]);

    let restore =
        ["backup", "restore", "--from", "backups", "--to", "out", "--include", "scan [1].png"];
    world.cairn(&restore).ok();
    assert!(world.path("out/scan [1].png").exists() && !world.path("out/scan 1.png").exists());
}

#[test]
fn database_is_restored_with_its_log_or_without_any() {
    require_programs(&["sqlite3"]);
    let world = World::mountable();
    let history = History::new(&world);
    let count = |database| history.sql(database, "pragma integrity_check; select count(*) from t");
    let create = "pragma journal_mode=wal; create table t(v); insert into t values (1)";
    world.run_ok("sqlite3", &[&history.mount.text("app.db"), create]);
    history.snapshot("closed");
    let backup = history.back_up(&[]);
    history.sql("app.db", "insert into t values (2)");
    history.snapshot("logged");

    for (at, rows) in [("closed", "ok\n1"), ("logged", "ok\n2"), (backup.as_str(), "ok\n1")] {
        history.sql("app.db", "insert into t values (3), (4)");
        history.volume.cairn(&["restore", "app.db", "--at", at]).ok();
        assert_eq!(count("app.db"), rows, "{at}");
    }

    history.sql("app.db", "insert into t values (3), (4)");
    history.restore_backup(&["--keep-newer", "--include", "app.db"]).ok();
    assert_eq!(count("app.db"), "ok\n1");

    history.volume.cairn(&["restore", "app.db", "--at", "logged", "--to", "copy.db"]).ok();
    assert_eq!(count("copy.db"), "ok\n2");
    world
        .cairn(&["restore", &history.mount.text("app.db"), "--at", "logged", "--to", "out.db"])
        .ok();
    assert_eq!(world.run_ok("sqlite3", &["out.db", "select count(*) from t"]).trim(), "2");
}

#[test]
fn database_stays_as_it_is_if_its_saved_log_is_lost() {
    require_programs(&["sqlite3"]);
    let world = World::mountable();
    let history = History::without_points(&world);
    world.run_ok(
        "sqlite3",
        &[&history.mount.text("app.db"), "pragma journal_mode=wal; create table t(v)"],
    );
    history.back_up(&[]);
    let parts =
        || fs::read_dir(world.path("backups/parts")).unwrap().map(|entry| entry.unwrap().path());
    let insert = "insert into t select randomblob(3000) from generate_series(1, 100)";
    history.sql("app.db", insert);
    let id = history.back_up(&[]);
    fs::remove_file(parts().max_by_key(|part| part.metadata().unwrap().len()).unwrap()).unwrap();
    history.sql("app.db", &format!("pragma wal_checkpoint(truncate); {insert}"));

    let before = snapshot(&history.mount.path("app.db"));
    history.volume.cairn(&["restore", "app.db", "--at", &id]).fails(DAMAGED, &["app.db"]);
    history.restore_backup(&["--delete", "--at", &id]).fails(DAMAGED, &[]);
    assert_eq!(before, snapshot(&history.mount.path("app.db")));
    assert_eq!(history.sql("app.db", "select count(*) from t"), "200");
}
