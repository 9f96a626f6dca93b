//! Tests the text output and the argument forms of the verbs that manage copies and backends.

use std::fs;

use crate::support::{Run, World, wait_until};

fn cairn(world: &World, line: &str) -> Run {
    world.cairn(&line.split(' ').collect::<Vec<_>>())
}

/// Runs a command line that must succeed, and checks that its standard output has each phrase.
#[track_caller]
fn says(world: &World, line: &str, phrases: &[&str]) -> Run {
    let run = cairn(world, line).ok();
    for phrase in phrases {
        assert!(run.stdout.contains(phrase), "`{line}` does not say `{phrase}`: {run:#?}");
    }
    run
}

/// Writes a small and a large file to `mnt/dir` and one to `mnt`, and waits for their copies.
fn write_files(world: &World) {
    world.make_dir("mnt/dir");
    fs::write(world.path("mnt/dir/small"), [b's'; 29]).unwrap();
    fs::write(world.path("mnt/dir/large"), vec![b'l'; 3 << 19]).unwrap();
    fs::write(world.path("mnt/other"), b"other").unwrap();
    says(world, "pin replicate mnt --wait", &["No copies of 3 files are missing."]);
    wait_until("the queue is empty", || cairn(world, "queue ls mnt").ok().stdout.is_empty());
}

#[test]
fn pin_and_queue_verbs_name_files() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let mount = volume.mount();
    for (line, note) in [
        ("pin ls mnt", "no pins found"),
        ("queue ls mnt", "queue is empty"),
        ("policy ls mnt", "no named policies"),
    ] {
        let run = cairn(&world, line).ok();
        assert!(run.stdout.is_empty() && run.stderr.contains(note), "{run:?}");
    }
    write_files(&world);
    let cid = cairn(&world, "cid mnt/dir/small").ok().stdout;
    let cid = cid.split_whitespace().next().unwrap();

    let listed = says(&world, "pin ls mnt --min-size 1.2MiB", &["/dir/large", "1.5 MiB"]).stdout;
    let [header, row] = listed.lines().collect::<Vec<_>>()[..] else { panic!("{listed}") };
    assert_eq!(header.find("STATE"), row.find("at_target"), "{listed}");
    says(&world, "pin ls mnt/dir --max-size 1KB --newer-than 2020-01-31", &["/dir/small", cid]);
    assert!(cairn(&world, "pin ls mnt --older-than 1.5H").ok().stdout.is_empty());
    cairn(&world, "pin ls mnt --min-size 2MB --max-size 1MB").fails(2, &["larger than"]);

    says(&world, "pin ls mnt --state At-Target --sort Size", &["/other"]);

    says(&world, "pin status mnt", &["3 (3 at target)"]);
    says(&world, "pin status mnt/dir", &["/dir has 2 files (1.5 MiB): 2 at target."]);
    let directory = cairn(&world, "--json pin status mnt/dir").ok().json();
    assert_eq!(directory["pins"][0]["directory"]["files"], 2, "{directory}");
    says(&world, &format!("pin status {cid} mnt"), &["/dir/small has 2 of 2 copies"]);
    says(&world, &format!("pin verify {cid} mnt --wait"), &["Checked 2 copies of 1 file"]);

    let preview = ["Would unpin 2 files", "2 copies would be released"];
    says(&world, "pin unpin mnt/dir --dry-run", &preview);
    says(&world, "pin unpin /dir volume --dry-run", &preview);
    cairn(&world, "pin unpin mnt/dir mnt").fails(2, &["selects every file"]);
    says(&world, "policy show mnt/dir", &["target=2"]);

    says(&world, "queue pause mnt", &["Paused uploads to all backends."]);
    fs::write(mount.path("late"), b"late").unwrap();
    says(&world, "pin status mnt/late", &["/late has 1 of 2 copies"]);
    says(&world, "queue ls mnt", &["PATH", "/late", "1 file: "]);
    says(&world, "queue cancel mnt/late", &["Suspended the replication of 1 file"]);
    says(&world, "queue resume volume", &["Resumed uploads"]);
    says(&world, "queue retry mnt", &["1 file"]);

    says(&world, "policy define keep target=2 mnt", &["Defined the policy keep"]);
    says(&world, "policy show keep mnt", &["target=2"]);
    says(&world, "policy remove keep mnt", &["Removed the policy keep."]);
    says(&world, "policy set max=4 volume", &["Set the volume's policy", "max=4"]);
    says(&world, "pin unpin mnt/other", &["Unpinned 1 file (5 B)"]);
    mount.umount().ok();
    says(&world, "pin status /dir volume", &["/dir has 2 files"]);
}

#[test]
fn backend_verbs_confirm_in_sentences() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let _mount = volume.mount();
    write_files(&world);

    says(&world, "backend drain b mnt --dry-run", &["holds 3 copies", "could not be moved"]);
    says(
        &world,
        "backend add ./disk?domain=u&complete=0 mnt --id usb",
        &["Added the backend usb at "],
    );
    cairn(&world, "backend add ./x?id=one mnt --id two").fails(2, &["keep one"]);
    let added = says(&world, "backend add ./cairn mnt", &["Added the backend cairn"]);
    assert!(added.stderr.contains("same device") && added.stderr.contains("--id NAME"));
    says(&world, "backend rm cairn mnt", &["Removed the backend cairn."]);

    says(&world, "backend test usb mnt", &["passed all"]);
    cairn(&world, "backend test nosuch mnt").fails(3, &["no backend `nosuch`", "b, usb"]);
    assert!(!world.path("nosuch").exists());
    says(&world, "backend set usb capacity=1.5TiB mnt", &["Changed capacity of the backend usb"]);
    cairn(&world, "backend set usb tier=a tier=b mnt").fails(2, &["given twice"]);
    says(&world, "backend show b mnt", &["Copies:         3", "MiB"]);

    let preview = says(&world, "backend drain b mnt --dry-run", &["would create", "usb"]).stdout;
    assert!(!preview.contains("could not be moved"), "{preview}");
    assert!(!says(&world, "backend ls mnt", &["BACKEND"]).stdout.contains("draining"));
    says(&world, "simulate-loss b mnt", &["Without b, no data would be lost."]);
    fs::write(world.path("mnt/twin"), b"other").unwrap();
    says(&world, "pin replicate mnt --wait", &["4 files (3 distinct)"]);
    says(&world, "simulate-loss b local volume", &["4 files (1.5 MiB) would be lost", "/other"]);
    says(&world, "heal mnt/dir", &["checked 2 files in dir"]);
    says(&world, "trim mnt", &["Nothing to trim"]);

    says(
        &world,
        "migrate b usb mnt/dir --dry-run",
        &["Would move 2 copies (1.5 MiB) from b to usb."],
    );
    says(&world, "backend read-only usb mnt", &["now read-only"]);
    says(&world, "backend rm usb mnt", &["Removed"]);
    let replaced = ["Replaced b with new: moved 3 copies"];
    says(&world, "backend replace b ./next?domain=n mnt --id new --wait", &replaced);
}

#[test]
fn snapshots_neither_rename_nor_release_pins() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let _mount = volume.mount();
    write_files(&world);
    cairn(&world, "snapshot create monday mnt").ok();
    let listed = says(&world, "pin ls mnt", &["\n/dir/small ", "\n/other "]);
    assert!(!listed.stdout.contains(".snapshots"), "{listed:?}");

    let cid = cairn(&world, "cid mnt/other").ok().stdout;
    let unpin = format!("pin unpin {} --files mnt", cid.split(' ').next().unwrap());
    says(&world, &format!("{unpin} --dry-run"), &["a snapshot", "No copies would be released"]);
    says(&world, &unpin, &["/other", "a snapshot"]);
    fs::remove_file(world.path("mnt/other")).unwrap();
    cairn(&world, &unpin).fails(2, &["only snapshots have it"]);
}
