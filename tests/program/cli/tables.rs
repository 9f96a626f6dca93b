//! `cairn query` and `cairn inventory`, as analysts use them.

use std::fs;

use crate::support::{PATIENCE, World, installed, run, seed, sized, wait_until, write_files};

/// Runs one test of `tests/analysis/test_tables.py`, which has `DuckDB`, Polars and pandas.
fn analyse(test: &str) {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3");
    let _mount = volume.mount();

    let mut command = world.command(installed("venv/bin/python").to_str().unwrap());
    command.args([
        "-B",
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/analysis/test_tables.py"),
        test,
    ]);
    command.env("CAIRN_BIN", env!("CARGO_BIN_EXE_cairn")).env("CAIRN_SEED", seed().to_string());
    command.env("QUERIES", sized(150, 5000).to_string());
    run(command, PATIENCE * sized(3, 30)).ok();
}

#[test]
fn generated_queries_agree_with_duckdb() {
    analyse("Tables.test_generated_queries");
}

#[test]
fn inventory_opens_in_duckdb_polars_and_pandas() {
    analyse("Tables.test_inventory");
}

#[test]
fn queries_of_the_manual_give_their_answers() {
    analyse("Tables.test_manual");
}

#[test]
fn every_interface_calls_a_gone_copy_stale() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3");
    volume.probe_often();
    volume.cairn(&["config", "set", "replication.grace_s=1"]).ok();
    let mount = volume.mount();
    fs::write(mount.path("file"), "data").unwrap();
    volume.cairn(&["sync"]).ok();
    wait_until("all copies exist", || volume.copies_at("b") + volume.copies_at("c") == 2);
    volume.cairn(&["pin", "verify", "file", "--wait"]).ok();

    fs::rename(world.path("b"), world.path("b.gone")).unwrap();
    let status = || volume.cairn(&["pin", "status", "file"]).ok().stdout;
    wait_until("the copy is stale", || status().contains(" stale "));

    let sql = "SELECT backend, state FROM files JOIN copies USING (cid) ORDER BY 1";
    let rows = volume.cairn(&["--json", "query", sql]).ok().json()["rows"].to_string();
    assert_eq!(rows, r#"[["b","stale"],["c","verified"],["local","verified"]]"#);
    let copies =
        world.run_ok("getfattr", &["--only-values", "-n", "user.cairn.copies", "mnt/file"]);
    assert!(copies.contains(r#""backend":"b","state":"stale""#), "{copies}");
    let inventory = volume.cairn(&["inventory", "-o", "-"]).ok().stdout;
    assert!(inventory.contains("b:stale") && inventory.contains(",2,3,"), "{inventory}");
    let info = volume.cairn(&["info", "file"]).ok().stdout;
    assert_eq!(info.matches("verified").count(), 2, "{info}");
}

#[test]
fn manifest_counts_the_files_of_its_rows_on_a_busy_volume() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/query_parquet.py");
    let python = installed("venv/bin/python");
    write_files(&mount.at, 0..5);
    volume.cairn(&["snapshot", "create", "s"]).ok();

    let is_done = std::sync::atomic::AtomicBool::new(false);
    let at = &mount.at;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let names =
                (0..20_000).take_while(|_| !is_done.load(std::sync::atomic::Ordering::Relaxed));
            names.for_each(|n| fs::write(at.join(format!("empty-{n}")), "").unwrap());
        });

        for n in 0..3 {
            volume.cairn(&["checkpoint", "--now"]).ok();
            world.run_ok("cp", &["-a", "volume/checkpoints", &format!("copy-{n}")]);
        }
        is_done.store(true, std::sync::atomic::Ordering::Relaxed);
    });

    for n in 0..3 {
        world.run_ok(python.to_str().unwrap(), &[script, &format!("copy-{n}")]);
    }
}
