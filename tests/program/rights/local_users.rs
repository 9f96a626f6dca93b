//! Root does not trust what another local user controls.

use std::fs;
use std::os::unix::fs::MetadataExt;

use super::{USER, as_user, password_command, sh, shared_world};
use crate::support::{Mount, Mounted, PATIENCE, World, free_port, run};

/// Creates the user's volume `home/NAME`, whose backend takes its password from `command`.
fn volume_with_command(world: &World, name: &str, command: &str) {
    let init = format!("cairn init --volume {name} --backend \"file://$PWD/{name}.disk?domain=b\"");
    as_user(world, &init).ok();
    let url = format!("webdav://127.0.0.1:{}/dav?durable=1&auth=command:{command}", free_port());
    let backend = format!("[[backends]]\\nid = \"dav\"\\nurl = \"{url}\"\\n");
    as_user(world, &format!("printf '\\n{backend}' >>{name}/cairn.toml")).ok();
}

#[test]
fn root_acts_as_the_owner_of_a_users_volume() {
    let world = shared_world();
    let seen = world.text("home/seen");
    let report = format!(
        "{{ grep -E '^(Uid|Gid|Groups|CapPrm)' /proc/$PPID/status; env; \
         ls -l /proc/$PPID/fd; echo tty=$(cut -d' ' -f7 /proc/$$/stat); }} >>{seen}"
    );
    volume_with_command(&world, "own", &password_command(&world, "password", &report));
    fs::write(world.path("roots-file"), "").unwrap();

    // `script` gives the command a terminal.
    let line = "bin/cairn backend test dav --volume home/own 7<roots-file";
    let mut command = world.command("script");
    command.args(["-qec", line, "/dev/null"]).env("ROOTS_SECRET", "hidden");
    run(command, PATIENCE).may_fail();

    let seen = fs::read_to_string(seen).unwrap();
    let ids = format!("\t{USER}").repeat(4);
    for line in [&format!("Uid:{ids}"), &format!("Gid:{ids}"), "CapPrm:\t0000000000000000", "tty=0"]
    {
        assert!(seen.contains(line), "no `{line}` in {seen}");
    }
    for text in ["Uid:\t0", "Groups:\t0", "ROOTS_SECRET", "roots-file", "/dev/pts"] {
        assert!(!seen.contains(text), "`{text}` in {seen}");
    }

    let volume = world.folder("home/own");
    assert_eq!(volume.status()["files"], 0);
    volume.cairn(&["snapshot", "create", "by-root"]).may_fail();
    assert_eq!(world.run_ok("find", &["home", "-uid", "0"]), "");
}

#[test]
fn roots_passphrase_is_neither_passed_on_nor_ignored() {
    let world = shared_world();
    as_user(&world, "cairn init --volume own").ok();
    let backup = "../bin/cairn backup create / --volume ../home/own --to ../home/target";
    let backup = format!("mkdir -pm 700 closed; cd closed; {backup}");

    let with_variable = format!("export CAIRN_BACKUP_PASSPHRASE=roots-own-secret; {backup}");
    let refused = world.run("sh", &["-ec", &with_variable]);
    assert_eq!(refused.code, 2, "{refused:#?}");
    assert!(refused.stderr.contains("--passphrase-file /dev/stdin"), "{}", refused.stderr);
    assert!(!world.path("home/target").exists());

    sh(&world, &format!("echo roots-own-secret | {{ {backup} --passphrase-file /dev/stdin; }}"));
    assert_ne!(as_user(&world, "cairn backup ls --from target").code, 0);
    as_user(&world, "CAIRN_BACKUP_PASSPHRASE=roots-own-secret cairn backup ls --from target").ok();
}

#[test]
fn root_refuses_a_volume_that_a_user_can_change() {
    let world = shared_world();
    let volume = world.volume(&["b"], "");
    let at = world.make_dir("mnt");
    let refused = |words: &[&str]| {
        for verb in [&["status"][..], &["gc", "--run"], &["mount", at.to_str().unwrap()]] {
            volume.cairn(verb).fails(2, words);
        }
    };

    world.run_ok("chown", &[USER, "volume"]);
    refused(&["root has been running", "chown -R root"]);
    sh(&world, &format!("chown 0 volume; chown {USER} volume/cairn.toml"));
    refused(&["`cairn.toml`", "chown -R 0"]);
    sh(&world, "chown 0 volume/cairn.toml; chmod 777 volume");
    refused(&["other users can write", "chmod 700"]);

    sh(&world, "chmod 700 volume");
    volume.mount().umount().ok();
}

#[test]
fn user_takes_over_the_files_of_another_accounts_export() {
    let world = shared_world();
    let _mount = world.volume(&[], "min=1,target=1,max=1").mount();
    sh(
        &world,
        "mkdir -m 700 mnt/d; cd mnt/d; echo secret >key; echo true >run; echo x >guest
         chown -R 1234:1234 .; chown 77:77 guest; chmod 600 key; chmod 4755 run",
    );
    sh(&world, &format!("bin/cairn export mnt/d -o home/d.car; chown {USER} home/d.car"));

    // The second archive shows what the user's volume has stored.
    as_user(
        &world,
        "cairn init --volume own; cairn import d.car d --volume own
         cairn export d --volume own -o back.car",
    )
    .ok();
    world.cairn_ok(&["car", "extract", "home/back.car", "--to", "back"]);
    let stored = sh(&world, "cd back; stat -c '%a %u %g' . key run; stat -c '%u %g' guest");
    assert_eq!(stored, format!("700 {USER} {USER}\n600 {USER} {USER}\n755 {USER} {USER}\n77 77\n"));
}

#[test]
fn user_cannot_use_roots_volume() {
    let world = shared_world();
    let volume = world.volume(&["b"], "");
    let mount = volume.mount_with(&["-o", "allow_other"]);
    sh(&world, "umask 077; echo secret >mnt/private");
    volume.cairn(&["sync"]).ok();

    for script in [
        "cat ../mnt/private",
        "echo x >>../mnt/private",
        "ls ../volume",
        "ls ../b",
        "cairn export ../mnt/private -o copy.car",
        "cairn token create mine ../mnt --role admin",
        "cairn config set --volume ../volume mount.threads=3",
    ] {
        assert_ne!(as_user(&world, script).code, 0, "{script}");
    }
    assert_eq!(fs::read_to_string(mount.path("private")).unwrap(), "secret\n");
}

#[test]
fn remembered_mount_refuses_another_owner_or_volume() {
    let world = shared_world();
    let ran = world.text("home/ran");
    let command = password_command(&world, "password", &format!("id -u >>{ran}"));
    // Release 95125673 put root's volumes into homes. They mount while they are root's.
    let volume = world.folder("home/.data.cairn");
    volume.cairn(&["init", "--backend", &world.backend_url("b")]).ok();
    volume.mount().umount().ok();
    let at_boot = || world.cairn(&["mount", "mnt", "--remembered"]);
    at_boot().ok();
    let mount = volume.mounted();
    assert!(volume.status()["safety"]["warnings"].to_string().contains("another user can rename"));

    // The running daemon keeps to its own directory.
    as_user(&world, "mv .data.cairn aside").ok();
    volume_with_command(&world, ".data.cairn", &command);
    let planted = || sh(&world, "find home/.data.cairn -printf '%p %s %U %T@\\n' | sort");
    let before = planted();
    mount.try_write(1).unwrap();
    as_user(&world, "mv .data.cairn hers; mv aside .data.cairn").ok();
    mount.umount().ok();
    as_user(&world, "mv .data.cairn aside; mv hers .data.cairn").ok();

    at_boot().fails(2, &["is not the volume that", "it belongs to user"]);
    assert_eq!(planted(), before);

    world.folder("home/other").cairn(&["init"]).ok();
    as_user(&world, "mv .data.cairn hers; mv other .data.cairn").ok();
    at_boot().fails(2, &["is not the volume that", "its id is"]);

    as_user(&world, "mv .data.cairn other; mv aside .data.cairn").ok();
    at_boot().ok();
    volume.mounted().assert_files(&[1]);
    assert!(!world.path("home/ran").exists());
}

#[test]
fn root_adopts_into_a_volume_that_the_user_cannot_replace() {
    let world = shared_world();
    let _disk = Mounted::new(&world, "homes", &["-t", "tmpfs", "-o", "mode=755", "tmpfs"]);
    sh(&world, "mkdir -p homes/ann/Pictures; echo photo >homes/ann/Pictures/one");
    world.run_ok("chown", &["-R", USER, "homes/ann"]);

    let backend = world.backend_url("b");
    world.cairn_ok(&["adopt", "homes/ann/Pictures", "--backend", &backend, "--yes"]);
    let source = world.run_ok("findmnt", &["-no", "SOURCE", "homes/ann/Pictures"]);
    let volume = world.folder(source.trim());
    let _mount = Mount::adopted(&volume, world.path("homes/ann/Pictures"));

    assert_eq!(volume.dir, world.path("homes/.Pictures.cairn"));
    assert_ne!(as_user(&world, "mv ../homes/.Pictures.cairn ../homes/aside").code, 0);
}

#[test]
fn root_follows_no_link_that_a_user_has_planted() {
    let world = shared_world();
    let volume = world.volume(&["b"], "");
    let mount = volume.mount();
    sh(&world, "mkdir mnt/d; echo saved >mnt/d/file; mkdir -m 700 roots; echo kept >roots/file");
    world.cairn_ok(&["backup", "create", "mnt", "--to", "usb"]);
    volume.cairn(&["snapshot", "create", "s"]).ok();
    let state = || sh(&world, "find roots -printf '%p %s %U %m %T@\\n' | sort");
    let before = state();
    as_user(&world, "mkdir tree; ln -s ../../roots tree/d; ln -s ../roots link").ok();

    let restore = ["backup", "restore", "--from", "usb", "--on-conflict", "overwrite", "--to"];
    world.cairn(&[&restore[..], &["home/tree"]].concat()).may_fail();
    let backend = world.backend_url("c");
    for words in [
        &[&restore[..], &["home/link"]].concat()[..],
        &[&restore[..], &["home/link/new"]].concat(),
        &["restore", "mnt/d", "--at", "s", "--to", "home/link/new"],
        &["adopt", "home/link", "--volume", "second", "--backend", &backend, "--yes"],
        &["export", "mnt/d", "-o", "home/link/file"],
        &["export", "mnt/d", "--pieces", "home/link/new"],
        &["man", "home/link"],
        &["init", "--volume", "home/link/new"],
        &["mount", "home/link", "--volume", "second"],
    ] {
        let refused = world.cairn(words);
        assert!(refused.code != 0 && refused.stderr.contains("link"), "{refused:#?}");
    }

    as_user(&world, "ln -s ../../roots/file tree/cairn.1").ok();
    world.cairn_ok(&["man", "home/tree"]);
    assert_eq!(state(), before);
    drop(mount);
}

#[test]
fn root_follows_no_planted_link_inside_a_mount() {
    let world = shared_world();
    let volume = world.volume(&["b"], "");
    let _mount = volume.mount();
    sh(&world, "mkdir -p mnt/roots mnt/hers/own; echo old >mnt/roots/file");
    sh(&world, &format!("chown -R {USER} mnt/hers"));
    volume.cairn(&["snapshot", "create", "s"]).ok();
    world.cairn_ok(&["export", "mnt/roots", "-o", "a.car"]);
    let cid = world.cairn_ok(&["cid", "mnt/roots/file"]);

    sh(&world, "echo new >mnt/roots/file");
    sh(
        &world,
        "ln -s ../roots mnt/hers/link; ln -s own mnt/hers/fine; ln -s ../mnt/roots home/link",
    );
    sh(&world, &format!("chown -h {USER} mnt/hers/link mnt/hers/fine home/link"));

    for words in [
        &["restore", "mnt/hers/link/file", "--at", "s"][..],
        &["restore", "home/link", "--at", "s"],
        &["restore", "mnt/hers", "--at", "s", "--to", "mnt/hers/link/new"],
        &["snapshot", "restore", "s", "hers", "--to", "mnt/hers/link/new"],
        &["import", "a.car", "mnt/hers/link/new"],
        &["trash", "restore", cid.split(' ').next().unwrap(), "mnt/hers/link/new"],
    ] {
        world.cairn(words).fails(1, &["is a link of user"]);
    }
    assert_eq!(sh(&world, "ls mnt/roots; cat mnt/roots/file"), "file\nnew\n");

    world.cairn_ok(&["import", "a.car", "mnt/hers/fine/new"]);
    assert_eq!(sh(&world, "cat mnt/hers/own/new/file"), "old\n");
}

#[test]
fn leave_uses_no_work_directory_of_another_user() {
    let world = shared_world();
    as_user(&world, "mkdir data; echo text >data/file").ok();
    let volume = world.folder("volume");
    volume.cairn(&["adopt", "home/data", "--backend", &world.backend_url("b"), "--yes"]).ok();
    Mount::adopted(&volume, world.path("home/data")).umount().ok();

    as_user(&world, "chmod 755 data; mkdir data/CAIRN-MOVE-IN-PROGRESS").ok();
    volume.cairn(&["leave", "home/data", "--yes"]).fails(1, &["belongs to user"]);
    as_user(&world, "rmdir data/CAIRN-MOVE-IN-PROGRESS").ok();
    volume.cairn(&["leave", "home/data", "--yes"]).ok();
    assert_eq!(fs::metadata(world.path("home/data/file")).unwrap().uid().to_string(), USER);
}

#[test]
fn immutable_flag_needs_its_capability_with_any_ioctl_number() {
    let world = shared_world();
    let volume = world.volume(&["b"], "");
    let _mount = volume.mount();
    sh(&world, "echo text >mnt/kept; chattr +i mnt/kept");

    // FS_IOC_SETFLAGS and FS_IOC_FSSETXATTR, with their own sizes and with others.
    for number in ["0x40086602", "0x40046602", "0x40106602", "0x401c5820", "0x40205820"] {
        let clear = format!(
            "import fcntl, os; fcntl.ioctl(os.open('mnt/kept', os.O_RDONLY), {number}, bytes(32))"
        );
        let limits = ["--bounding-set", "-linux_immutable", "--inh-caps", "-linux_immutable"];
        world
            .run("setpriv", &[&limits[..], &["python3", "-c", &clear]].concat())
            .fails(1, &["Errno"]);
        assert!(fs::remove_file(world.path("mnt/kept")).is_err(), "{number}");
    }
    sh(&world, "chattr -i mnt/kept; rm mnt/kept");
}
