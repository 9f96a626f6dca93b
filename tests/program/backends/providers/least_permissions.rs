//! The manual's policy for keys that cannot delete, as a real `MinIO` enforces it.

use std::fs;

use super::minio::elements;
use super::{await_alarm, write_private};
use crate::support::{
    IDENTITY, Random, S3Implementation, S3Server, SECRET, World, all_read, wait_until, write_files,
};

const MANUAL: &str = include_str!("../../../../src/docs/reference/backends/s3.md");

/// The URLs of the prefix `cairn`, with each kind of key.
struct Bucket {
    server: S3Server,
    usual: String,
    deleting: String,
    deleting_source: String,
}

/// Obtains temporary keys that are limited by `policy`, and returns their source.
fn keys_with(world: &World, server: &S3Server, name: &str, policy: &str) -> String {
    let user = format!("cairn-test-key:{SECRET}");
    let policy = format!("Policy={policy}");
    let signing = ["-s", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:sts", "-u", &user];
    let form = ["-d", "Action=AssumeRole&Version=2011-06-15", "--data-urlencode", &policy];
    let url = format!("{}/", server.endpoint());
    let response = world.run_ok("curl", &[&signing[..], &form, &[&url]].concat());

    let [id, secret, token] =
        ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|key| elements(&response, key)[0]);
    let keys = format!(
        "AWS_ACCESS_KEY_ID={id}\nAWS_SECRET_ACCESS_KEY={secret}\nAWS_SESSION_TOKEN={token}\n"
    );
    write_private(&world.path(name), &keys, 0o600);
    format!("file:{}", world.text(name))
}

impl Bucket {
    fn start(world: &World) -> Self {
        let server = S3Server::start_with(world, S3Implementation::Minio, None);
        let (_, rest) = MANUAL.split_once("```json\n").unwrap();
        let least = rest.split("```").next().unwrap().replace(":::backups", ":::bucket");
        let more = least.replace("\"s3:PutObject\"", "\"s3:PutObject\", \"s3:DeleteObject\"");

        let usual_source = keys_with(world, &server, "usual", &least);
        let deleting_source = keys_with(world, &server, "deleting", &more);
        let url =
            |source| format!("s3://bucket/cairn?endpoint={}&auth={source}", server.endpoint());
        Self { usual: url(&usual_source), deleting: url(&deleting_source), deleting_source, server }
    }

    fn count(&self, part: &str) -> usize {
        self.server.objects("cairn").iter().filter(|(key, _)| key.contains(part)).count()
    }
}

#[test]
fn backend_works_without_deletions_and_gc_takes_other_keys() {
    for is_encrypted in [false, true] {
        let world = World::mountable();
        let bucket = Bucket::start(&world);
        let urls = [format!("{}&id=s3&collect=0", bucket.usual)];
        let policy = "min=2,target=2,on_degraded=fail";
        let volume = if is_encrypted {
            world.encrypted_volume(&urls, policy)
        } else {
            world.volume_on(&urls, policy)
        };

        let mount = volume.mount();
        for n in 0..14 {
            mount.try_write(n).unwrap();
            volume.cairn(&["checkpoint", "--now"]).ok();
        }

        await_alarm(&volume, "s3/trim");
        assert!(volume.cairn(&["status"]).stdout.contains("--auth SOURCE"));
        fs::remove_file(mount.path("f13")).unwrap();
        let segments = bucket.count("/journal/");

        let gc = ["gc", "--run", "--no-grace", "--backend", "s3"];
        volume.cairn(&gc).fails(1, &["collect=0"]);
        let run = volume.cairn(&[&gc[..], &["--auth", &bucket.deleting_source]].concat()).ok();
        assert!(run.stdout.contains("; deleted "), "{run:?}");
        assert!(segments >= 10 && bucket.count("/journal/") <= 2);
        assert!(bucket.count("/manifest-") <= 10);

        // The usual keys are back, and no file names the others.
        let names = bucket.count("/manifest-");
        mount.try_write(13).unwrap();
        volume.cairn(&["checkpoint", "--now"]).ok();
        wait_until("no name is deleted", || bucket.count("/manifest-") >= names + 2);
        mount.umount().ok();
        assert_eq!(
            world.run("grep", &["-rlF", &world.text("deleting"), &volume.text()]).stdout,
            ""
        );

        let drill = world.folder("drill");
        let identity: &[&str] = if is_encrypted { &["--identity", IDENTITY] } else { &[] };
        drill.cairn(&[&["recover", "--from", &bucket.usual], identity].concat()).ok();
        all_read(&drill.mount_with(&["--read-only"]).at, 14);
    }
}

#[test]
fn damaged_blocks_are_repaired_without_deletions() {
    let world = World::mountable();
    let bucket = Bucket::start(&world);
    let volume = world.volume_on(&[format!("{}&collect=0", bucket.usual)], "min=2,target=2");
    let mount = volume.mount();
    let files =
        [("packed", Random::new(1).bytes(20_000)), ("alone", Random::new(2).bytes(500_000))];
    for (name, data) in &files {
        fs::write(mount.path(name), data).unwrap();
    }
    world.cairn(&["sync", &mount.text("")]).ok();

    let objects = bucket.server.download("cairn");
    let mut damaged = 0;
    for (key, _) in bucket.server.objects("cairn") {
        let path = objects.join(key.strip_prefix("cairn/").unwrap());
        let Some(mut stored) = fs::read(&path).ok().filter(|_| !key.contains("/journal/")) else {
            continue;
        };
        let start_of = |data: &[u8]| stored.windows(64).position(|part| part == &data[..64]);
        if let Some(at) = files.iter().find_map(|(_, data)| start_of(data)) {
            stored[at] ^= 1;
            fs::write(&path, stored).unwrap();
            bucket.server.upload(&path, &key);
            damaged += 1;
        }
    }

    assert_eq!(damaged, 2);
    world.cairn(&["pin", "verify", &mount.text(""), "--wait"]).ok();
    mount.umount().ok();

    let drill = world.folder("drill");
    drill.cairn(&["recover", "--full", "--from", &bucket.usual]).ok();
    let mount = drill.mount_with(&["--read-only"]);
    assert!(files.iter().all(|(name, data)| fs::read(mount.path(name)).unwrap() == *data));
}

#[test]
fn long_series_of_names_is_read_in_part_and_deleted_whole() {
    let world = World::mountable();
    let bucket = Bucket::start(&world);
    let volume = world.volume_on(&[format!("{}&id=s3&collect=0", bucket.usual)], "min=2,target=2");
    write_files(&volume.mount().at, 0..3);

    // These stand for the checkpoints of some hours. The next mount continues above them.
    let names = bucket.server.objects("cairn/names");
    let (newest, _) = names.iter().rfind(|(key, _)| !key.contains("-second-")).unwrap();
    let value = bucket.server.read(newest);
    let series = world.make_dir("series");
    for sequence in 1000..1600 {
        fs::write(series.join(format!("manifest-{sequence:020}")), &value).unwrap();
    }
    bucket.server.upload(&series, newest.rsplit_once('/').unwrap().0);
    write_files(&volume.mount().at, 3..6);

    volume.cairn(&["gc", "--run", "--backend", "s3", "--auth", &bucket.deleting_source]).ok();
    assert!(bucket.count("/manifest-") <= 40);
    let drill = world.folder("drill");
    drill.cairn(&["recover", "--from", &bucket.usual]).ok();
    all_read(&drill.mount_with(&["--read-only"]).at, 6);
}

#[test]
fn backups_work_without_deletions_and_prune_takes_other_keys() {
    let world = World::mountable();
    let bucket = Bucket::start(&world);
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    for files in [0..2, 2..4] {
        write_files(&mount.at, files);
        volume.cairn(&["backup", "create", "/", "--to", &bucket.usual]).ok();
    }
    world.cairn(&["backup", "verify", "--from", &bucket.usual]).ok();
    assert!(bucket.count("-released") >= 2);

    let prune = |url: &str| world.cairn(&["backup", "prune", "--from", url, "--keep-last", "1"]);
    prune(&bucket.usual).fails(1, &["keys that can delete"]);
    assert_eq!(bucket.count("cairn-backup/backups/"), 2);
    prune(&bucket.deleting).ok();
    assert_eq!(bucket.count("cairn-backup/backups/"), 1);
    assert_eq!(bucket.count("/locks/"), 0);

    world.cairn(&["backup", "restore", "--from", &bucket.usual, "--to", "restored"]).ok();
    all_read(&world.path("restored"), 4);
}
