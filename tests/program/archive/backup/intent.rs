//! Tests that the backup commands do what the user meant: which files, which target, which keys.

use std::fs;

use super::{Mounted, Site, assert_same, id};
use crate::support::{S3Server, Sshd, World, cannot_run, snapshot};

fn files_in(world: &World, dir: &str) -> Vec<String> {
    let all = snapshot(&world.path(dir)).into_keys();
    let files = all.filter(|path| world.path(dir).join(path).is_file());
    files.map(|path| path.to_str().unwrap().to_owned()).collect()
}

#[test]
fn exclusions_leave_paths_out() {
    let world = World::mountable();
    let site = Site::new(&world);
    for name in ["a.o", "keep.o", "src/b.o", "src/b.c", "build/x", "src/build", "cache/x", "fake/x"]
    {
        site.write(name, b"text");
    }
    site.write("cache/CACHEDIR.TAG", b"Signature: 8a477f597d28d172789f06886806bc55\n");
    site.write("fake/CACHEDIR.TAG", b"no signature");
    fs::write(world.path("patterns"), "# objects\r\n*.o\r\n!keep.o\r\n").unwrap();
    let options =
        format!("--exclude build/ --exclude-file {} --exclude-caches", world.text("patterns"));
    let expected =
        ["cache/CACHEDIR.TAG", "fake/CACHEDIR.TAG", "fake/x", "keep.o", "src/b.c", "src/build"];

    assert_eq!(site.create(&options.split(' ').collect::<Vec<_>>())["excluded"], 4);
    site.restore("by-hand", &[]).ok();
    assert_eq!(files_in(&world, "by-hand"), expected);
    site.add_schedule("nightly", &options);
    site.schedule("run nightly").ok();
    site.restore("scheduled", &[]).ok();
    assert_eq!(files_in(&world, "scheduled"), expected);
    let full_path = site.mount.text("tree/src");
    assert_eq!(site.create(&["--exclude", &full_path, "--exclude", "./build"])["excluded"], 2);
    site.try_create(&["--exclude", "[z-a]"]).fails(2, &["[z-a]"]);
}

#[test]
fn include_takes_patterns_and_literal_names() {
    let world = World::mountable();
    let site = Site::new(&world);
    for name in
        ["a.tex", "deep/er/b.tex", "deep/c.pdf", "other/d.pdf", "photos [2020]/e", ".cairn-restore"]
    {
        site.write(name, b"text");
    }

    site.create(&[]);
    site.restore("out", &["--include", "*.tex", "--include", "photos [2020]"]).ok();
    assert_eq!(files_in(&world, "out"), ["a.tex", "deep/er/b.tex", "photos [2020]/e"]);
    assert!(!world.path("out/other").exists());
    site.restore("none", &["--include", "*.odt"]).fails(3, &["has no `*.odt`"]);
    site.assert_restores("all");
}

#[test]
fn target_opens_over_sftp_and_as_a_folder() {
    let world = World::mountable();
    let server = Sshd::start(&world);
    let mut site = Site::new(&world);
    for (name, is_first_remote) in [("one", true), ("two", false)] {
        let mut ways = [world.text(name), server.url(name)];
        ways.rotate_left(usize::from(is_first_remote));
        for (round, way) in [&ways[0], &ways[1], &ways[0]].into_iter().enumerate() {
            site.target.clone_from(way);
            if round > 0 {
                site.assert_restores(&format!("{name}-{round}"));
            }
            site.write("file", way.as_bytes());
            let newest = id(&site.create(&[]));
            site.run(&["prune", "--keep-last", "1"]).ok();
            assert_eq!(site.ids(), [newest]);
        }
        site.run(&["verify"]).ok();
    }
}

#[test]
fn target_opens_after_a_copy_between_bucket_and_folder() {
    let world = World::mountable();
    let server = S3Server::start(&world);
    let mut site = Site::new(&world);
    site.write("file", b"text");
    site.create(&[]);
    server.upload(&world.path("target"), "copied");
    site.target = server.url("copied", "");
    site.assert_restores("from-bucket");
    site.write("file", b"newer");
    site.create(&[]);
    site.run(&["prune", "--keep-last", "1"]).ok();
    site.assert_restores("after-prune");

    site.target = server.url("native", "");
    site.create(&[]);
    site.target = server.download("native").to_str().unwrap().to_owned();
    site.assert_restores("from-folder");
}

#[test]
fn encryption_in_the_url_is_refused_and_the_own_disk_is_named() {
    let world = World::mountable();
    let mut site = Site::new(&world);
    let words = ["backup", "create", &site.mount.text("tree"), "--to", "plain"];
    assert!(world.cairn(&words).ok().stderr.contains("same disk as the volume"));

    for target in
        [format!("file://{}?encrypt=1", world.text("target")), "s3://bucket/x?encrypt=1".into()]
    {
        site.schedule(&format!("add nightly backup --every 1d --to {target}"))
            .fails(2, &["--encrypt-to"]);
        site.target = target;
        site.try_create(&[]).fails(2, &["--encrypt-to"]);
    }
    assert!(!world.path("target").exists());
}

#[test]
fn drill_covers_each_directory_and_status_shows_it() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("file", &[1; 1000]);
    site.write("sub/file", &[2; 10]);
    site.create(&[]);
    site.backup(&["create", &site.mount.text("tree/sub"), "--to", &site.target]).ok();
    let status = || world.cairn(&["status", "--verbose", &site.mount.text("")]).ok().stdout;
    assert!(
        status().contains("/tree/sub to ") && status().contains("last drill  none"),
        "{}",
        status()
    );

    site.schedule(&format!("add practice drill --every 30d --from {}", site.target)).ok();
    assert_eq!(site.schedule("run practice").ok().json()["bytes"], 1020);
    assert!(status().contains("/tree/sub from "), "{}", status());
    fs::remove_file(&site.objects("parts", "data")[0]).unwrap();
    site.run(&["drill", "--scratch", &world.text("")]).fails(6, &["cannot supply"]);
    assert!(status().contains("FAILED for 2 paths"), "{}", status());
}

#[test]
fn printed_times_select_their_backup_and_local_ones_are_questioned() {
    let world = World::mountable();
    let site = Site::new(&world);
    let created = id(&site.create(&[]));
    let printed =
        site.run(&["ls"]).ok().json()["backups"][0]["created"].as_str().unwrap().to_owned();
    for time in [&printed, &created[9..24]] {
        assert_eq!(id(&site.restore("out", &["--at", time]).ok().json()), created);
    }

    // As UTC this time is after the snapshot and the backup, and five hours east it is before them.
    world.cairn(&["snapshot", "create", "earlier", &site.mount.text("")]).ok();
    let in_an_hour = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1);
    let local = in_an_hour.strftime("%F %T").to_string();
    let cairn = env!("CARGO_BIN_EXE_cairn");
    let tree = site.mount.text("tree");
    for words in
        [["restore", &tree, "--to", "x"].as_slice(), &["backup", "files", "--from", "target"]]
    {
        let mut command = world.command(cairn);
        command.env("TZ", "EAST-5").args(words).args(["--at", &local]);
        crate::support::run(command, std::time::Duration::from_mins(1))
            .fails(2, &["selects different", "+05:00"]);
    }
}

#[test]
fn bind_mount_means_its_folder() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("only root can bind a folder");
    }

    let site = Site::new(&world);
    site.write("index.html", b"one");
    fs::write(site.mount.path("ledger"), "monday").unwrap();
    let _bound = Mounted::new(&world, "www", &["--bind", &site.mount.text("tree")]);
    world.cairn(&["snapshot", "create", "monday", "--path", &site.mount.text("")]).ok();
    assert_eq!(site.backup(&["create", "www", "--to", "target"]).ok().json()["path"], "/tree");
    site.assert_restores("out");

    site.write("index.html", b"two");
    fs::write(site.mount.path("ledger"), "tuesday").unwrap();
    world.cairn(&["restore", "www", "--at", "monday", "--delete"]).ok();
    assert_same(&world.path("out"), &world.path("www"));
    assert_eq!(fs::read(site.mount.path("ledger")).unwrap(), b"tuesday");
    world.cairn(&["umount", "www"]).fails(3, &["not a cairn mount"]);
}
