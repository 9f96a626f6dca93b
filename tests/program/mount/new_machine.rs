//! From a disk or a bucket back to mounted folders, also under another user id.

use std::fs;

use super::adopt::Site;
use crate::support::{PATIENCE, Run, S3Server, World, cannot_run, detach, run, wait_until};

/// A user with a home directory in the world, and the folder `Pictures`, which is detached on drop.
struct Account<'w> {
    world: &'w World,
    uid: u32,
}

impl<'w> Account<'w> {
    fn new(world: &'w World, uid: u32) -> Self {
        if !rustix::process::geteuid().is_root() {
            cannot_run("needs root to change the user");
        }
        if !world.path("cairn").exists() {
            fs::copy(env!("CARGO_BIN_EXE_cairn"), world.path("cairn")).unwrap();
            world.run_ok("chmod", &["755", "."]);
        }

        let account = Self { world, uid };
        world.make_dir(&uid.to_string());
        world.make_dir("usb");
        world.run_ok("chown", &["-R", &format!("{uid}:{uid}"), &uid.to_string(), "usb"]);
        wait_until("the copied binary runs", || account.sh("cairn version").code == 0);
        account
    }

    fn sh(&self, script: &str) -> Run {
        let home = self.world.path(&self.uid.to_string());
        let mut command = self.world.command("setpriv");
        command.args([format!("--reuid={}", self.uid), format!("--regid={}", self.uid)]);
        command.args(["--clear-groups", "sh", "-ec", script]).current_dir(&home).env("HOME", home);
        command.env("PATH", format!("{}:/usr/bin:/bin", self.world.text("")));
        command.env("USB", self.world.path("usb")).env("SHELL", "/bin/sh");
        run(command, PATIENCE)
    }

    /// Runs a command at a terminal, and after the `answers` accepts every default.
    fn at_terminal(&self, line: &str, answers: &str) -> String {
        let input = format!("{answers}{}", r"\n".repeat(8));
        self.sh(&format!("printf '{input}' | script -qec '{line}' /dev/null")).ok().stdout
    }
}

impl Drop for Account<'_> {
    fn drop(&mut self) {
        drop(self.sh("cairn umount --force Pictures"));
        detach(&self.world.path(&format!("{}/Pictures", self.uid)));
    }
}

/// Adopts a private folder as `daemon`, and returns the account `nobody`, which gets the disk.
fn lose_laptop(world: &World) -> Account<'_> {
    let old = Account::new(world, 1);
    old.sh("umask 077; mkdir -p Pictures/trip; echo first >Pictures/trip/photo").ok();
    let asked =
        old.at_terminal(r#"cairn adopt Pictures --backend "$USB/pictures?domain=usb""#, r"y\n");
    assert!(asked.contains("Keep a snapshot of each day for 30 days? [Y/n]"), "{asked}");
    old.sh("cairn snapshot create before Pictures; echo second >Pictures/trip/photo; cairn umount Pictures").ok();
    Account::new(world, 65534)
}

#[test]
fn one_command_brings_the_folder_back_to_another_user() {
    let world = World::mountable();
    let new = lose_laptop(&world);

    let asked = new.at_terminal(r#"cairn recover --from "$USB?domain=usb""#, "");
    for text in [
        "Recover ~/Pictures (last written",
        "belong to uid 1,",
        "65534/Pictures? [Y/n",
        "schedule daily",
    ] {
        assert!(asked.contains(text), "no `{text}` in {asked}");
    }
    assert!(new.sh("cairn schedule ls Pictures").ok().stdout.contains("daily"));

    // Earlier versions are this user's too.
    let script = "cd Pictures; cat trip/photo .snapshots/before/trip/photo
        cairn restore trip/photo --at before >&2; echo more >>trip/photo; cat trip/photo
        mkdir new; chown 65534:65534 new; find . ! -uid 65534 -o ! -gid 65534";
    assert_eq!(new.sh(script).ok().stdout, "second\nfirst\nfirst\nmore\n");

    let left = new.sh("cairn leave Pictures --yes").ok();
    assert!(!left.stderr.contains("warning"), "{left:?}");
}

#[test]
fn disk_of_the_former_account_is_not_called_empty() {
    let world = World::mountable();
    let new = lose_laptop(&world);
    world.run_ok("chown", &["-R", "1:1", "usb/pictures"]);

    new.sh(r#"cairn recover --from "$USB""#).fails(1, &["may not read", "usb/pictures", "chown"]);
}

#[test]
fn script_takes_the_files_over_with_a_flag_or_learns_how() {
    let world = World::mountable();
    let new = lose_laptop(&world);
    let recover = r#"cairn recover --from "$USB/pictures?domain=usb""#;

    let told = new
        .sh(&format!(
            "{recover} --volume plain; cairn mount Pictures --mkdir --volume plain --read-only"
        ))
        .ok();
    assert_eq!(told.stderr.matches("config set access.former_owner=1:1").count(), 2, "{told:?}");
    new.sh("ls Pictures").fails(2, &["Permission denied"]);
    new.sh("cairn umount Pictures").ok();

    new.sh(&format!("{recover} --volume mapped --map-owner; cairn mount Pictures --volume mapped"))
        .ok();
    assert_eq!(new.sh("touch Pictures/next; cat Pictures/trip/photo").ok().stdout, "second\n");
}

#[test]
fn bucket_lists_its_folders() {
    let world = World::mountable();
    let server = S3Server::start(&world);
    for (name, prefix, more) in [("a", "plain", ""), ("b", "laptop/secret", "&encrypt=1")] {
        let mut site = Site::new(&world, name);
        site.backend = server.url(prefix, more);
        site.sh("echo data >file");
        site.adopt().ok();
    }

    let listed = world.cairn(&["recover", "--from", &server.url("", "")]);
    let listed =
        listed.fails(1, &["~/a/My Pictures (last written", "1 file", "secret (encrypted)"]).stderr;

    let command = listed.lines().find(|line| line.contains("/plain?")).unwrap();
    let command = command.split('`').nth(1).unwrap();
    world.run_ok("sh", &["-ec", &command.replacen("cairn", env!("CARGO_BIN_EXE_cairn"), 1)]);
    assert_eq!(world.folder(".local/share/cairn/My Pictures").status()["files"], 1);
}
