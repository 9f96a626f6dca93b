//! Tests of the S3 backend against third-party servers on loopback.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairnfs_backends::{
    Backend, BackendSpec, ErrorKind, PlaceSettings, Presence, block_paths, conformance, open, wrap,
};
use cairnfs_base::types::{Block, Cid, cid};

use crate::support::{
    Proxy, S3Implementation, S3Server, SECRET, World, all_read, cannot_run, open_with_retries,
    wait_until, write_files,
};

fn opened(url: &str, create: bool) -> Arc<dyn Backend> {
    open(&BackendSpec::parse(url, &[]).unwrap(), create).unwrap()
}

fn block(seed: u32, len: usize) -> Block {
    Block::raw(seed.to_le_bytes().into_iter().cycle().take(len).collect::<Vec<u8>>().into())
}

/// Blocks on a future, as the daemon's threads do.
fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(future)
}

/// Calls `run` for each installed server under test.
fn with_each(run: impl Fn(&World, S3Server)) {
    for software in S3Implementation::under_test() {
        let world = World::new();
        let store = S3Server::start_with(&world, software, None);
        eprintln!("{software:?}");
        run(&world, store);
    }
}

#[test]
fn s3_stores_pass_conformance() {
    with_each(|_, store| {
        let count = AtomicU32::new(0);
        for more in ["", "&packs=0", "&checksum=md5", "&conditional=0&checksum=none"] {
            let make = || {
                let url = store.url(&format!("c/{}", count.fetch_add(1, Ordering::Relaxed)), more);
                // Use the same wrappers as a volume, which retry temporary errors.
                async move {
                    let settings = PlaceSettings::default();
                    wrap::standard(opened(&url, true), Duration::from_secs(30), &settings)
                }
            };

            if let Err(violation) =
                wait(conformance::run_with_names_up_to(store.software().longest_name(), make))
            {
                panic!("{more}: {violation}");
            }
        }
    });
}

#[test]
fn s3_passes_conformance_on_bad_network() {
    with_each(|_, store| {
        let proxy = Proxy::start(store.port());
        let count = AtomicU32::new(0);
        let make = || {
            let prefix = format!("n/{}", count.fetch_add(1, Ordering::Relaxed));
            // Bypass the proxy for initialization, because adding a backend does not retry.
            opened(&store.url(&prefix, ""), true);
            let spec = BackendSpec::parse(&store.url_by(proxy.port(), &prefix, ""), &[]).unwrap();
            async move { open_with_retries(&spec) }
        };

        if let Err(violation) =
            wait(conformance::run_with_names_up_to(store.software().longest_name(), make))
        {
            panic!("{violation}");
        }
        assert!(proxy.harmed() > 20, "too few faults injected: {}", proxy.harmed());
    });
}

#[test]
fn s3_paginates_list_count_and_delete() {
    with_each(|_, store| {
        wait(async {
            let place = opened(&store.url("many", "&packs=0&capacity=100kB"), true);
            let blocks: Vec<Block> = (0..1100).map(|n| block(n, 40)).collect();
            place.put_many(&blocks).await.unwrap();

            let mut seen = 0;
            let mut from = None::<String>;
            loop {
                let page = place.list(from.as_deref(), 1050).await.unwrap();
                seen += page.blocks.len();
                from = page.next;
                if from.is_none() {
                    break;
                }
            }
            assert_eq!(seen, blocks.len());
            assert_eq!(place.usage().await.unwrap().used_bytes, Some(44_000));

            let error = place.put(&block(9999, 60_000)).await.unwrap_err();
            assert_eq!(error.kind, ErrorKind::Full, "{error}");
            place.put_many(&blocks).await.unwrap();
            let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
            place.delete_many(&cids).await.unwrap();
            assert_eq!(place.list(None, 10).await.unwrap().blocks, []);
            assert_eq!(place.usage().await.unwrap().used_bytes, Some(0));
            place.put(&block(9999, 60_000)).await.unwrap();

            // A newly opened instance counts existing objects towards the capacity.
            let again = opened(&store.url("many", "&packs=0&capacity=100kB"), false);
            let error = again.put(&block(9998, 60_000)).await.unwrap_err();
            assert_eq!(error.kind, ErrorKind::Full, "{error}");
        });
    });
}

#[test]
fn repacking_keeps_live_blocks_readable() {
    with_each(|_, store| {
        wait(async {
            let place = opened(&store.url("packs", ""), true);
            let blocks: Vec<Block> = (0..240).map(|n| block(n, 100_000 + n as usize)).collect();
            place.put_many(&blocks).await.unwrap();
            let packs = || {
                let all = store.objects("packs/packs").into_iter();
                let is_pack = |key: &str| Path::new(key).extension().is_some_and(|e| e == "car");
                all.filter(|(key, _)| is_pack(key)).map(|(_, len)| len).collect::<Vec<_>>()
            };
            let before = packs();
            assert_eq!(before.len(), 3, "{before:?}");
            assert!(before.iter().any(|len| *len > 8_000_000), "{before:?}");

            let dead: Vec<Cid> = (0..240).filter(|n| n % 3 > 0).map(|n| blocks[n].cid).collect();
            place.delete_many(&dead).await.unwrap();
            while place.compact().await.unwrap() {}
            assert!(
                packs().len() > before.len(),
                "old packs should be kept for the grace period: {:?}",
                packs()
            );

            // A newly opened instance finds the live blocks in the new packs.
            let again = opened(&store.url("packs", ""), false);
            for (n, block) in blocks.iter().enumerate() {
                let found = again.get(&block.cid, None).await;
                match found {
                    Ok(data) => assert!(n % 3 == 0 && data == block.data, "{n}"),
                    Err(error) => {
                        assert!(n % 3 > 0 && error.kind == ErrorKind::NotFound, "{n}: {error}");
                    }
                }
            }
        });
    });
}

#[test]
fn bad_copy_is_overwritten_and_name_races_are_detected() {
    with_each(|world, store| {
        wait(async {
            let url = store.url("p", "&packs=0");
            let one = opened(&url, true);
            let two = opened(&url, true);
            let whole = block(1, 1000);
            let other = block(2, 10);
            one.put(&whole).await.unwrap();

            let text = whole.cid.to_string();
            let (key, _) =
                store.objects("p").into_iter().find(|(key, _)| key.ends_with(&text)).unwrap();
            fs::write(world.path("short"), "short").unwrap();
            store.upload(&world.path("short"), &key);
            assert_eq!(two.presence(&[whole.cid]).await.unwrap(), [Presence::Present(5)]);
            two.put(&whole).await.unwrap();
            assert_eq!(one.get(&whole.cid, None).await.unwrap(), whole.data);

            for n in 0..4u32 {
                let a = block(10 + n, 1).cid;
                let b = block(20 + n, 1).cid;
                let (first, second) =
                    tokio::join!(one.put_name("n/x", &a), two.put_name("n/x", &b));
                assert!(first.is_ok() || second.is_ok(), "{first:?} {second:?}");

                let names = one.names("n/").await.unwrap();
                assert_eq!(names, two.names("n/").await.unwrap());
                assert!(names[0].1 == a || names[0].1 == b);

                if let (Err(error), _) | (_, Err(error)) = (first, second) {
                    assert!(error.is_temporary(), "{error}");
                }
            }

            one.put_name("n/x", &other.cid).await.unwrap();
            assert_eq!(two.names("n/x").await.unwrap(), [("n/x".to_owned(), other.cid)]);
        });
    });
}

#[test]
fn wiped_bucket_is_not_trusted_for_absence() {
    with_each(|_, store| {
        wait(async {
            let url = store.url("p", "");
            let error = open(&BackendSpec::parse(&url, &[]).unwrap(), false).err().unwrap();
            assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
            assert!(error.message.contains("cairn backend add"), "{error}");

            let place = opened(&url, true);
            let cid = block(1, 10).cid;
            assert_eq!(place.presence(&[cid]).await.unwrap(), [Presence::Absent]);
            store.delete("p");
            let lost = |error: cairnfs_backends::BackendError| {
                assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
                assert!(error.message.contains("was it"), "{error}");
            };

            for anew in [false, true] {
                if anew {
                    opened(&url, true);
                }
                lost(place.presence(&[cid]).await.unwrap_err());
                lost(place.get(&cid, None).await.unwrap_err());
                lost(place.list(None, 10).await.unwrap_err());
                lost(place.names("").await.unwrap_err());
                lost(place.probe().await.unwrap_err());
            }

            // A prefix with unrelated objects is neither opened nor initialized as a backend.
            let other = opened(&store.url("q/inner", ""), true);
            other.put(&block(1, 10)).await.unwrap();
            let error = open(&BackendSpec::parse(&store.url("q", ""), &[]).unwrap(), true);
            let error = error.err().unwrap();
            assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
            assert!(error.message.contains("an unused prefix"), "{error}");

            let missing = url.replace("s3://bucket/", "s3://no-such-bucket/");
            let error = open(&BackendSpec::parse(&missing, &[]).unwrap(), true).err().unwrap();
            assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
        });
    });
}

#[test]
fn backend_test_reports_failures_without_secrets() {
    with_each(|world, mut store| {
        let url = store.url("t", "");
        opened(&url, true);
        let told = world.cairn(&["backend", "test", &url]).ok().stdout;
        for step in ["probe", "put", "range", "presence", "list", "names", "delete", "usage"] {
            assert!(told.contains(step), "{told}");
        }

        let wrong = world.path("wrong");
        fs::copy(store.keys(), &wrong).unwrap();
        let text = fs::read_to_string(&wrong).unwrap().replace(SECRET, "another-secret");
        fs::write(&wrong, text).unwrap();
        let by = |keys: &Path| {
            format!("s3://bucket/t?endpoint={}&auth=file:{}", store.endpoint(), keys.display())
        };
        let refused = world.cairn(&["backend", "test", &by(&wrong)]);
        refused.clone().fails(1, &["secret key is wrong"]);
        assert!(!format!("{refused:?}").contains("another-secret"), "{refused:?}");

        // An unknown access key is not reported as a missing backend.
        let unknown = fs::read_to_string(store.keys()).unwrap().replace("-test-key", "-no-key");
        fs::write(&wrong, unknown).unwrap();
        world.cairn(&["backend", "test", &by(&wrong)]).fails(1, &["access key"]);
        let none = world.path("none");
        world.cairn(&["backend", "test", &by(&none)]).fails(1, &["none: "]);

        // Credentials from the environment and from a profile.
        let bare = format!("s3://bucket/t?endpoint={}", store.endpoint());
        let run = |url: &str, set: &dyn Fn(&mut Command)| {
            let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
            command.args(["backend", "test", url]);
            for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"] {
                command.env_remove(name);
            }
            set(&mut command);
            crate::support::run(command, Duration::from_mins(2))
        };

        run(&bare, &|command| {
            command.env("AWS_ACCESS_KEY_ID", "cairn-test-key");
            command.env("AWS_SECRET_ACCESS_KEY", SECRET);
        })
        .ok();

        let shared = world.path("credentials");
        let keys = fs::read_to_string(store.keys()).unwrap().to_lowercase();
        fs::copy(store.keys(), &shared).unwrap();
        fs::write(
            &shared,
            format!("[default]\naws_access_key_id = x\naws_secret_access_key = y\n[work]\n{keys}"),
        )
        .unwrap();

        run(&format!("{bare}&profile=work"), &|command| {
            command.env("AWS_SHARED_CREDENTIALS_FILE", &shared);
            // The URL takes precedence over the environment.
            command.env("AWS_PROFILE", "default");
        })
        .ok();

        let secret = format!("s3://{SECRET}@bucket/t");
        let refused = world.cairn(&["backend", "test", &secret]);
        refused.clone().fails(2, &["auth=file:/path"]);
        assert!(!format!("{} {}", refused.stdout, refused.stderr).contains(SECRET));
        store.kill();
        world.cairn(&["backend", "test", &url]).fails(1, &["check that the store is running"]);
    });
}

const FILES: usize = 8;

fn has_secret(dir: &Path) -> Option<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).find_map(|path| {
        if path.is_dir() {
            return has_secret(&path);
        }
        let bytes = fs::read(&path).unwrap_or_default();
        bytes.windows(SECRET.len()).any(|part| part == SECRET.as_bytes()).then_some(path)
    })
}

#[test]
fn volume_survives_s3_outage_and_recovers_from_it() {
    for software in S3Implementation::under_test() {
        let world = World::mountable();
        let mut store = S3Server::start_with(&world, software, None);
        let url = store.url("volumes", "&id=s3");
        let volume = world.volume(&[], "min=2,target=2,max=3");
        volume.cairn(&["backend", "add", &url]).ok();

        // The signing library logs its keys at trace level.
        let mount = volume.mount_with(&["--log-level", "debug,reqsign_core=trace"]);
        write_files(&mount.at, 0..FILES);
        wait_until("all replicas are verified", || volume.is_settled());
        assert_eq!(volume.copies_at("s3"), FILES as u64);
        store.kill();
        write_files(&mount.at, FILES..2 * FILES);
        all_read(&mount.at, 2 * FILES);
        let status = volume.status();
        assert_ne!(status["queue"]["pending"], 0, "{status}");

        store.restart();
        wait_until("the missing replicas are restored", || {
            volume.copies_at("s3") == 2 * FILES as u64 && volume.is_settled()
        });
        volume.cairn(&["checkpoint", "--now"]).ok();
        let shown = volume.cairn(&["config", "show"]).ok().stdout;
        assert!(shown.contains("s3://bucket/volumes") && !shown.contains(SECRET), "{shown}");

        mount.umount().ok();
        volume.cairn(&["fsck"]).ok();
        assert_eq!(
            has_secret(&volume.dir),
            None,
            "no secret should be stored in the volume directory"
        );
        assert_eq!(has_secret(&world.path("mnt")), None);
        fs::remove_dir_all(&volume.dir).unwrap();

        // Simulate another machine, where the key file has a different path.
        let moved = world.path("other-keys");
        fs::rename(store.keys(), &moved).unwrap();
        let from = url.replace(store.keys().to_str().unwrap(), moved.to_str().unwrap());
        world.cairn(&["recover", "--from", &from, "--volume", &volume.text()]).ok();
        let backends = volume.cairn(&["--json", "backend", "list"]).ok().stdout;
        assert_eq!(backends.matches("s3://").count(), 1, "{backends}");

        let mount = volume.mount();
        all_read(&mount.at, 2 * FILES);
        write_files(&mount.at, 2 * FILES..3 * FILES);
        wait_until("the backend accepts writes again", || {
            volume.copies_at("s3") == 3 * FILES as u64
        });
        mount.umount().ok();
        volume.cairn(&["fsck"]).ok();
    }
}

#[test]
fn stale_listing_causes_no_loss_or_false_copy() {
    for software in S3Implementation::under_test() {
        let world = World::mountable();
        let store = S3Server::start_with(&world, software, None);
        let proxy = Proxy::counting(store.port());
        let url = store.url_by(proxy.port(), "old", "&id=s3");
        let volume = world.volume_on(&[url], "min=1,target=2,max=2");
        let mount = volume.mount();
        let collect = || {
            for _ in 0..2 {
                volume.cairn(&["gc", "--run", "--no-grace"]).ok();
            }
        };

        let remove = |files: std::ops::Range<usize>| {
            files.for_each(|n| fs::remove_file(mount.path(&format!("f{n}"))).unwrap());
        };
        write_files(&mount.at, 0..16);
        wait_until("all replicas are verified", || volume.is_settled());
        let old = store.start_copy();
        proxy.list_from(Some(old.port()));

        // The stale listing shows deleted objects, some of which are recreated, and omits new ones.
        remove(0..16);
        collect();
        write_files(&mount.at, 0..24);
        wait_until("all replicas are verified", || volume.is_settled());
        collect();
        remove(20..24);
        collect();
        assert_eq!(volume.copies_at("s3"), 20);
        assert!(proxy.listed() > 4, "too few stale listings: {}", proxy.listed());

        volume.cairn(&["checkpoint", "--now"]).ok();
        proxy.list_from(None);
        mount.umount().ok();
        volume.cairn(&["fsck"]).ok();
        fs::remove_dir_all(&volume.dir).unwrap();
        let from = store.url("old", "&id=s3");
        world.cairn(&["recover", "--from", &from, "--volume", &volume.text()]).ok();
        let mount = volume.mount();
        all_read(&mount.at, 20);
        mount.umount().ok();
    }
}

#[test]
fn copied_bucket_works_as_directory_backend() {
    with_each(|_, store| {
        wait(async {
            let place = opened(&store.url("p", ""), true);
            let blocks = [block(1, 10), block(2, 5000), Block::raw(Bytes::new())];
            place.put_many(&blocks).await.unwrap();
            place.put_name("volumes/x/manifest-1", &blocks[0].cid).await.unwrap();

            let folder = store.download("p");
            let disk = opened(folder.to_str().unwrap(), false);
            for block in &blocks {
                let data = disk.get(&block.cid, None).await.unwrap();
                assert_eq!(cid::verify(&block.cid, &data), cid::Verdict::Match);
            }
            assert_eq!(disk.list(None, 10).await.unwrap(), place.list(None, 10).await.unwrap());
            assert_eq!(disk.names("").await.unwrap(), place.names("").await.unwrap());
        });
    });
}

/// Creates a certificate for 127.0.0.1, its key, and the CA that signed it.
pub fn certificates(dir: &Path) -> Option<(PathBuf, PathBuf, PathBuf)> {
    let at = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    let ca = at("ca.pem");
    let ca_key = at("ca.key");
    let request = at("request");
    let cert = at("cert.pem");
    let key = at("cert.key");
    let extensions = at("extensions");
    fs::write(&extensions, "subjectAltName=IP:127.0.0.1\nbasicConstraints=CA:FALSE\n").unwrap();

    let new = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"];
    let authority = ["-x509", "-subj", "/CN=test-authority", "-days", "2"];
    let runs: [Vec<&str>; 3] = [
        [&["req"], &new[..], &authority, &["-keyout", &ca_key, "-out", &ca]].concat(),
        [&["req"], &new[..], &["-subj", "/CN=store", "-keyout", &key, "-out", &request]].concat(),
        vec![
            "x509",
            "-req",
            "-in",
            &request,
            "-CA",
            &ca,
            "-CAkey",
            &ca_key,
            "-CAcreateserial",
            "-days",
            "2",
            "-extfile",
            &extensions,
            "-out",
            &cert,
        ],
    ];

    for words in runs {
        let ended = Command::new("openssl").args(&words).output().ok()?;
        assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    }
    Some((cert.into(), key.into(), ca.into()))
}

#[test]
fn private_certificate_requires_its_ca() {
    let world = World::new();
    let Some((cert, key, ca)) = certificates(&world.make_dir("tls")) else {
        cannot_run("openssl cannot be run");
    };
    let tls = Some((cert, key));
    let store = S3Server::start_with(&world, S3Implementation::primary(), tls);
    let url = store.url("p", "");
    let error = open(&BackendSpec::parse(&url, &[]).unwrap(), true).err().unwrap();
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    assert!(error.message.contains("set ca= to its certificate authority"), "{error}");
    opened(&store.url("p", &format!("&ca={}", ca.display())), true);
}

#[test]
fn foreign_bucket_is_adopted_in_place() {
    for software in S3Implementation::under_test() {
        let world = World::mountable();
        let store = S3Server::start_with(&world, software, None);
        let volume = world.volume(&["b"], "min=1,target=2,max=3");
        let mount = volume.mount();
        write_files(&mount.at, 0..FILES);
        volume.cairn(&["sync"]).ok();

        // Add an archive of the whole tree, and a block named as Kubo names it in a bucket.
        let archive = world.make_dir("theirs/archives").join("all.car");
        world.cairn(&["export", &mount.text(""), "-o", archive.to_str().unwrap()]).ok();
        fs::write(mount.path("late"), "a block of its own").unwrap();
        volume.cairn(&["sync"]).ok();
        let late = world.cairn(&["cid", &mount.text("late")]).ok().stdout;
        let late: Cid = late.split_whitespace().next().unwrap().parse().unwrap();
        let name = block_paths(Path::new(""), &late).pop().unwrap();
        fs::write(world.path("theirs").join(name), "a block of its own").unwrap();
        store.upload(&world.path("theirs"), "theirs");

        let before = store.objects("");
        let url = store.url("theirs", "&as_is=1&id=theirs");
        let tested = world.cairn(&["backend", "test", &url]).ok().stdout;
        assert!(tested.contains("get") && !tested.contains("put"), "{tested}");
        volume.cairn(&["backend", "add", &url]).ok();
        let done = volume.cairn(&["--json", "backend", "import", "theirs"]).ok().json();
        assert_eq!((&done["adopted"], &done["incomplete"]), (&(FILES + 1).into(), &0.into()));
        wait_until("all replicas are verified", || volume.is_settled());
        assert_eq!(volume.copies_at("theirs"), FILES as u64 + 1);

        // Lose all other replicas.
        volume.cairn(&["backend", "remove", "b", "--force"]).ok();
        mount.umount().ok();
        fs::remove_dir_all(volume.dir.join("store")).unwrap();
        volume.cairn(&["fsck", "--repair"]).ok();
        let mount = volume.mount();
        all_read(&mount.at, FILES);
        assert_eq!(fs::read_to_string(mount.path("late")).unwrap(), "a block of its own");
        assert_eq!(store.objects(""), before, "the backend should be unmodified");
    }
}

#[test]
fn small_pack_is_not_stored_in_the_cold_class() {
    let world = World::new();
    let server = S3Server::start_with(&world, S3Implementation::Minio, None);
    // MinIO refuses this class, which shows the requests that name it.
    let backend = opened(&server.url("p", "&storage_class=GLACIER_IR"), true);
    let bridge = cairnfs_base::runtime::Bridge::start(2).unwrap();
    bridge.block_on(backend.put(&block(1, 2000))).unwrap();
    let batch: Vec<Block> = (2..20).map(|seed| block(seed, 10_000)).collect();
    let error = bridge.block_on(backend.put_many(&batch)).unwrap_err();
    assert!(error.message.contains("storage_class="), "{error}");
}
