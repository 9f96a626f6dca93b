//! Tests with a backend whose disk hangs, simulated by stopping bindfs with SIGSTOP.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{PATIENCE, Volume, World, cannot_run, detach, wait_until};

/// A directory that can be made to hang.
struct HangingDirectory {
    bindfs: Child,
    at: PathBuf,
}

impl HangingDirectory {
    fn new(world: &World) -> Self {
        if Command::new("bindfs").arg("--version").output().is_err() {
            cannot_run("bindfs is not installed");
        }

        let below = world.make_dir("below");
        let at = world.make_dir("hanging");
        let mut command = Command::new("bindfs");
        let bindfs = command.arg("-f").args([&below, &at]).stdin(Stdio::null()).spawn().unwrap();
        let mounted = || {
            let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
            mounts.contains(&format!(" {} ", at.display()))
        };
        wait_until("bindfs is mounted", mounted);
        Self { bindfs, at }
    }

    fn send(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.bindfs), signal).unwrap();
    }

    fn hang(&self) {
        self.send(Signal::STOP);
    }

    fn go_on(&self) {
        self.send(Signal::CONT);
    }
}

impl Drop for HangingDirectory {
    fn drop(&mut self) {
        self.go_on();
        detach(&self.at);
        self.bindfs.kill().unwrap_or(());
        if let Err(error) = self.bindfs.wait() {
            eprintln!("bindfs: {error}");
        }
    }
}

/// Creates a volume whose backend `b` can hang and is probed every `probe` seconds. Its timeouts
/// exceed [`PATIENCE`], so a program that exits in time did not wait for one.
fn volume<'w>(world: &'w World, policy: &str, probe: u32) -> Volume<'w> {
    let volume = world.volume(&["hanging/b"], policy);
    let path = volume.dir.join("cairn.toml");
    let text = fs::read_to_string(&path).unwrap();
    let set = |text: String, key: &str, value: u32| -> String {
        let line = |line: &str| {
            if line.starts_with(key) { format!("{key} = {value}") } else { line.to_owned() }
        };
        text.lines().map(line).collect::<Vec<_>>().join("\n") + "\n"
    };

    let text = set(text, "call_deadline_s", 300);
    let text = set(set(text, "level_deadline_s", 300), "probe_interval_s", probe);
    let text = set(text, "retry_interval_s", probe);
    fs::write(path, text).unwrap();
    volume
}

/// Child processes that are killed on drop.
struct KillOnDrop<const N: usize>([Child; N]);

impl<const N: usize> Drop for KillOnDrop<N> {
    fn drop(&mut self) {
        for child in &mut self.0 {
            child.kill().unwrap_or(());
        }
    }
}

/// Starts a program with default signal handling, like a shell's foreground job.
fn start(world: &World, words: &[&str]) -> Child {
    // `env` resets signals that the test runner may be ignoring.
    let mut command = world.command("env");
    command.arg("--default-signal").args(words);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

fn ends_within(child: &mut Child, most: Duration) -> Option<ExitStatus> {
    let (_keep, never) = std::sync::mpsc::channel::<()>();
    let start = Instant::now();
    while start.elapsed() < most {
        if let Some(status) = child.try_wait().unwrap() {
            return Some(status);
        }
        never.recv_timeout(Duration::from_millis(10)).unwrap_or(());
    }
    None
}

fn sleeps(child: &Child) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap_or_default();
    stat.contains(") S ") || stat.contains(") D ")
}

fn only_child(of: Pid) -> Option<Pid> {
    let of = of.as_raw_nonzero();
    let list = fs::read_to_string(format!("/proc/{of}/task/{of}/children")).unwrap();
    list.trim().parse().ok().and_then(Pid::from_raw)
}

fn has_len(path: &Path, len: u64) -> bool {
    fs::metadata(path).is_ok_and(|meta| meta.len() == len)
}

#[test]
fn sync_and_syncfs_return_immediately() {
    let world = World::mountable();
    let hanging = HangingDirectory::new(&world);
    let mount = volume(&world, "min=1,target=2,max=2", 3600).mount();
    hanging.hang();
    let write = ["dd", "if=/dev/urandom", "of=mnt/file", "bs=4096", "count=1", "conv=fsync"];
    let mut children = KillOnDrop([start(&world, &write)]);
    let writer = &mut children.0[0];
    wait_until("the writer waits", || has_len(&mount.path("file"), 4096) && sleeps(writer));

    world.run_ok("sync", &["--file-system", "mnt"]);
    world.run_ok("sync", &[]);
    assert!(writer.try_wait().unwrap().is_none(), "fsync still waits for the backend");

    hanging.go_on();
    assert!(ends_within(writer, PATIENCE).unwrap().success());
    mount.umount().ok();
}

#[test]
fn signal_interrupts_stuck_wait_and_keeps_data() {
    let world = World::mountable();
    let hanging = HangingDirectory::new(&world);
    let volume = volume(&world, "min=1,target=2,max=2", 3600);
    let mount = volume.mount();
    let source = world.path("source");
    let bytes: Vec<u8> =
        (0..200_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 7) as u8).collect();
    fs::write(&source, &bytes).unwrap();
    hanging.hang();

    let mut made = Vec::new();
    for signal in [Signal::INT, Signal::TERM, Signal::KILL] {
        let from = source.to_str().unwrap();
        for program in ["cat", "cp", "dd"] {
            let to = mount.path(&format!("{program}-{}", signal.as_raw()));
            let text = to.to_str().unwrap();
            let shell = format!("exec cat {from} > {text}");
            let input = format!("if={from}");
            let output = format!("of={text}");
            let words: &[&str] = match program {
                "cat" => &["sh", "-c", &shell],
                "cp" => &["cp", from, text],
                _ => &["dd", &input, &output, "bs=64k", "conv=fsync"],
            };

            // Use different content each time, so that each program has to wait for replication.
            fs::write(&source, [text.as_bytes(), &bytes[text.len()..]].concat()).unwrap();
            let mut child = start(&world, words);
            wait_until("the child has written its data", || {
                has_len(&to, 200_000) && sleeps(&child)
            });
            assert!(
                ends_within(&mut child, Duration::from_millis(300)).is_none(),
                "the child should block"
            );

            kill_process(Pid::from_child(&child), signal).unwrap();
            let status = ends_within(&mut child, PATIENCE)
                .unwrap_or_else(|| panic!("{words:?} should exit on {signal:?}"));
            assert_eq!(status.signal(), Some(signal.as_raw()), "{words:?}: {status:?}");
            made.push((to, fs::read(&source).unwrap()));
        }
    }

    // A caller in a child PID namespace has a PID that is visible to the daemon.
    if rustix::process::geteuid().is_root() {
        let to = mount.path("container");
        let script = "cp \"$0\" \"$1\"; true";
        let words = ["unshare", "--pid", "--fork", "sh", "-c", script];
        let words: Vec<&str> =
            words.into_iter().chain([source.to_str().unwrap(), to.to_str().unwrap()]).collect();
        let mut child = start(&world, &words);
        wait_until("the child has written its data", || has_len(&to, 200_000));

        let shell = only_child(Pid::from_child(&child)).unwrap();
        let copying = only_child(shell).unwrap();
        assert!(
            ends_within(&mut child, Duration::from_millis(300)).is_none(),
            "the child should block"
        );

        kill_process(copying, Signal::INT).unwrap();
        assert!(ends_within(&mut child, PATIENCE).is_some(), "the child should exit on SIGINT");
        made.push((to, fs::read(&source).unwrap()));
    } else {
        cannot_run("a pid namespace needs root");
    }

    // An interrupted caller gets EINTR.
    let script = "import ctypes, errno, os, signal, sys\n\
        signal.signal(signal.SIGTERM, lambda *_: None)\n\
        fsync = ctypes.CDLL(None, use_errno=True).fsync\n\
        f = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)\n\
        os.write(f, b'x' * 200000)\n\
        r = fsync(f)\n\
        sys.exit(7 if r == -1 and ctypes.get_errno() == errno.EINTR else 1)\n";

    let to = mount.path("told");
    let mut child = start(&world, &["python3", "-c", script, to.to_str().unwrap()]);
    wait_until("the child has written its data", || has_len(&to, 200_000) && sleeps(&child));
    assert!(ends_within(&mut child, Duration::from_millis(300)).is_none());
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    let status = ends_within(&mut child, PATIENCE).unwrap();
    assert_eq!(status.code(), Some(7), "fsync should fail with EINTR");

    // The written data is readable, and is replicated once the disk responds again.
    for (path, bytes) in &made {
        assert!(fs::read(path).unwrap() == *bytes, "{}", path.display());
    }

    hanging.go_on();
    wait_until("the replication queue is empty", || volume.status()["queue"]["pending"] == 0);
    mount.umount().ok();
    let mount = volume.mount();
    for (path, bytes) in &made {
        assert!(fs::read(path).unwrap() == *bytes, "{}", path.display());
    }
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn blocked_closes_do_not_stall_other_calls() {
    const CLOSES: usize = 300;

    let world = World::mountable();
    let hanging = HangingDirectory::new(&world);
    let volume = volume(&world, "min=1,target=2,max=2", 3600);
    let mount = volume.mount();
    fs::write(mount.path("warm"), b"cached").unwrap();
    let journaled = || volume.status()["safety"]["journal_files"].clone();
    wait_until("the first file is sealed", || journaled() == 0);
    hanging.hang();

    // Use another process, because every child of this one would close its inherited descriptors.
    let script = "import os, sys, threading\n\
        os.chdir(sys.argv[1])\n\
        n = int(sys.argv[2])\n\
        files = [os.open(str(i), os.O_WRONLY | os.O_CREAT) for i in range(n)]\n\
        for i in range(n): os.write(files[i], b'bytes of %d' % i)\n\
        for f in files: threading.Thread(target=os.close, args=(f,)).start()\n";

    let count = CLOSES.to_string();
    let words = ["python3", "-c", script, mount.at.to_str().unwrap(), &count];
    let mut closer = start(&world, &words);
    wait_until("all files are in the journal", || journaled() == CLOSES);
    for n in 0..CLOSES {
        assert!(fs::metadata(mount.path(&format!("{n}"))).unwrap().len() > 9);
    }
    assert_eq!(fs::read(mount.path("warm")).unwrap(), b"cached");
    assert_eq!(fs::read_dir(&mount.at).unwrap().count(), CLOSES + 1);

    let output = format!("of={}", mount.text("another"));
    let writer = start(&world, &["dd", "if=/dev/zero", &output, "bs=1000000", "count=1"]);
    wait_until("another file is written", || has_len(&mount.path("another"), 1_000_000));
    assert!(closer.try_wait().unwrap().is_none(), "the close calls should still block");

    let threads = fs::read_dir(format!("/proc/{}/task", mount.pid().as_raw_nonzero())).unwrap();
    assert!(threads.count() < 150, "blocked requests should not hold threads");
    hanging.go_on();
    for mut child in [closer, writer] {
        assert!(ends_within(&mut child, PATIENCE).unwrap().success());
    }
    wait_until("the replication queue is empty", || volume.status()["queue"]["pending"] == 0);
    mount.umount().ok();
}

#[test]
fn stuck_read_is_interruptible_and_blocks_no_others() {
    let world = World::mountable();
    let hanging = HangingDirectory::new(&world);
    let lost = volume(&world, "min=1,target=2,max=2", 3600);
    let mount = lost.mount();
    let bytes: Vec<u8> =
        (0..3_000_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 9) as u8).collect();
    for name in ["one", "two", "changed"] {
        fs::write(mount.path(name), [name.as_bytes(), &bytes].concat()).unwrap();
    }
    mount.umount().ok();

    // Delete the local replicas, so that every read needs the backend.
    for shard in fs::read_dir(lost.dir.join("store/segments")).unwrap() {
        fs::remove_dir_all(shard.unwrap().path()).unwrap();
    }

    let mount = lost.mount_with(&["-o", "wait_on=fsync"]);
    hanging.hang();
    let mut readers: Vec<Child> = (0..40)
        .map(|n| start(&world, &["cat", &mount.text(if n % 2 == 0 { "one" } else { "two" })]))
        .collect();
    assert!(
        readers.iter_mut().all(|child| ends_within(child, Duration::from_millis(20)).is_none())
    );

    // A write in the middle needs the base content, but blocks only its own file.
    let changed = mount.text("changed");
    let output = format!("of={changed}");
    let words = ["dd", "if=/dev/zero", &output, "bs=100", "seek=10001", "count=1", "conv=notrunc"];
    let mut writer = start(&world, &words);
    fs::write(mount.path("new"), b"new").unwrap();
    for name in ["one", "two", "changed"] {
        assert_eq!(fs::metadata(mount.path(name)).unwrap().len(), 3_000_000 + name.len() as u64);
    }

    assert_eq!(fs::read(mount.path("new")).unwrap(), b"new");
    assert!(
        readers.iter_mut().all(|child| child.try_wait().unwrap().is_none()),
        "the readers should still block"
    );

    for child in readers.iter_mut().skip(2).chain([&mut writer]) {
        kill_process(Pid::from_child(child), Signal::INT).unwrap();
        let ended = ends_within(child, PATIENCE);
        assert!(ended.is_some(), "a blocked read or write should end on SIGINT");
    }

    hanging.go_on();
    for child in readers.iter_mut().take(2) {
        assert!(ends_within(child, PATIENCE).unwrap().success());
    }

    for name in ["one", "two"] {
        assert!(fs::read(mount.path(name)).unwrap() == [name.as_bytes(), &bytes].concat());
    }
    mount.umount().ok();
}

#[test]
fn removals_do_not_wait_for_a_point_that_needs_the_backend() {
    let world = World::mountable();
    let hanging = HangingDirectory::new(&world);
    let volume = volume(&world, "min=1,target=2,max=2", 3600);
    let mount = volume.mount();
    let bytes: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..)).take(3_000_000).collect();
    fs::write(mount.path("base"), bytes).unwrap();
    mount.umount().ok();
    for shard in fs::read_dir(volume.dir.join("store/segments")).unwrap() {
        fs::remove_dir_all(shard.unwrap().path()).unwrap();
    }
    let mount = volume.mount_with(&["-o", "level=LOCAL_DURABILITY,wait_on=fsync"]);
    hanging.hang();

    // Sealing `base` needs the rest of a remote leaf. Each round of removals starts a burst.
    let removals = "import os, sys\n\
        os.chdir(sys.argv[1])\n\
        os.pwrite(os.open('base', os.O_WRONLY), b'x' * 4096, 1052672)\n\
        for round in range(100):\n\
        \x20   for name in 'abc': open(name, 'w').close()\n\
        \x20   for name in 'abc': os.remove(name)\n";
    let mut child = KillOnDrop([start(&world, &["python3", "-c", removals, &mount.text("")])]);
    let ended = ends_within(&mut child.0[0], PATIENCE);

    hanging.go_on();
    assert!(ended.is_some_and(|status| status.success()), "the removals wait for the backend");
    mount.umount().ok();
}

#[test]
fn stuck_directory_cid_is_interruptible_and_isolated() {
    let world = World::mountable();
    let hanging = HangingDirectory::new(&world);
    let lost = volume(&world, "min=1,target=2,max=2", 3600);
    let mount = lost.mount();
    fs::create_dir_all(mount.path("a/b")).unwrap();

    let bytes: Vec<u8> =
        (0..3_000_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 9) as u8).collect();
    fs::write(mount.path("a/b/base"), &bytes).unwrap();
    mount.umount().ok();
    for shard in fs::read_dir(lost.dir.join("store/segments")).unwrap() {
        fs::remove_dir_all(shard.unwrap().path()).unwrap();
    }

    let mount = lost.mount_with(&["-o", "level=LOCAL_DURABILITY,wait_on=fsync"]);
    // Keep the volume busy, so that there is always something to commit.
    let writes = "import os, sys\n\
        os.chdir(sys.argv[1])\n\
        n = 0\n\
        while True:\n\
        \x20   n += 1\n\
        \x20   with open('busy%d' % (n % 100), 'wb') as f: f.write(b'%d' % n)\n";

    let writer = start(&world, &["python3", "-c", writes, mount.at.to_str().unwrap()]);
    let asks = "import os, sys, threading\n\
        os.chdir(sys.argv[1])\n\
        told = os.open(sys.argv[2], os.O_WRONLY | os.O_CREAT | os.O_APPEND)\n\
        def ask(at):\n\
        \x20   while True:\n\
        \x20       os.getxattr(at, 'user.cairn.cid')\n\
        \x20       os.write(told, b'.')\n\
        for n in range(120):\n\
        \x20   threading.Thread(target=ask, args=(('.', 'a', 'a/b')[n % 3],)).start()\n";

    let told = world.path("told");
    let words = ["python3", "-c", asks, mount.at.to_str().unwrap(), told.to_str().unwrap()];
    let mut busy = KillOnDrop([writer, start(&world, &words)]);
    let answers = || fs::metadata(&told).map_or(0, |meta| meta.len());
    wait_until("the requests are being served", || answers() > 300);
    hanging.hang();

    // Overwrite a page of a remote leaf. The commit has to fetch the rest of the leaf.
    let change = "import os, sys\n\
        os.pwrite(os.open(sys.argv[1], os.O_WRONLY), b'x' * 4096, 1052672)\n";
    let mut changer = start(&world, &["python3", "-c", change, &mount.text("a/b/base")]);
    assert!(ends_within(&mut changer, PATIENCE).unwrap().success());

    let mut last = 0;
    let mut same = 0;
    wait_until("all requests block", || {
        same = if answers() == last { same + 1 } else { 0 };
        last = answers();
        same == 50
    });

    let output = format!("of={}", mount.text("synced"));
    let words = ["dd", "if=/dev/zero", &output, "bs=100000", "count=1", "conv=fsync"];
    let mut syncer = start(&world, &words);
    let ended = ends_within(&mut syncer, PATIENCE);
    assert!(
        ended.is_some_and(|status| status.success()),
        "fsync should not wait for pending CID requests"
    );

    for child in &mut busy.0 {
        kill_process(Pid::from_child(child), Signal::TERM).unwrap();
        assert!(ends_within(child, PATIENCE).is_some(), "the child should exit on SIGTERM");
    }

    hanging.go_on();
    let cid = world
        .command("python3")
        .args([
            "-c",
            "import os, sys\nos.getxattr(sys.argv[1], 'user.cairn.cid')",
            &mount.text("a"),
        ])
        .status();
    assert!(cid.unwrap().success());

    let now = fs::read(mount.path("a/b/base")).unwrap();
    assert!(now[1_052_672..1_056_768] == [b'x'; 4096] && now[..1_052_672] == bytes[..1_052_672]);
    mount.umount().ok();
}

#[test]
fn blocked_writes_stay_within_memory_budget() {
    const WRITES: usize = 300;
    const BUDGET: u64 = 128 << 20;

    let world = World::mountable();
    let hanging = HangingDirectory::new(&world);
    let lost = volume(&world, "min=1,target=2,max=2", 3600);
    let config = lost.dir.join("cairn.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace("memory_bytes = \"512MiB\"", "memory_bytes = \"128MiB\""))
        .unwrap();

    let mount = lost.mount();
    let old = |n: usize| format!("{n:05}").repeat(1_000);
    for n in 0..WRITES {
        fs::write(mount.path(&n.to_string()), old(n)).unwrap();
    }
    wait_until("the replication queue is empty", || lost.status()["queue"]["pending"] == 0);
    mount.umount().ok();

    // All blocks are in packs, so deleting them loses every local replica.
    for pack in fs::read_dir(lost.dir.join("store/packs")).unwrap() {
        fs::remove_file(pack.unwrap().path()).unwrap();
    }

    let mount = lost.mount_with(&["-o", "level=LOCAL_DURABILITY,wait_on=fsync"]);
    hanging.hang();

    // Each write needs the preceding bytes of its page. All files are opened first, because a full
    // budget holds back every request.
    let script = "import os, sys, threading\n\
        os.chdir(sys.argv[1])\n\
        told = os.open(sys.argv[2], os.O_WRONLY | os.O_CREAT | os.O_APPEND)\n\
        files = [os.open(str(n), os.O_WRONLY) for n in range(int(sys.argv[3]))]\n\
        def write(n):\n\
        \x20   f = files[n]\n\
        \x20   os.write(told, b'.')\n\
        \x20   assert os.pwrite(f, bytes([n % 251 + 1]) * 1000000, 100) == 1000000\n\
        \x20   os.close(f)\n\
        \x20   os.write(told, b'.')\n\
        for n in range(int(sys.argv[3])): threading.Thread(target=write, args=(n,)).start()\n";

    let told = world.path("told");
    let count = WRITES.to_string();
    let words =
        ["python3", "-c", script, mount.at.to_str().unwrap(), told.to_str().unwrap(), &count];
    let mut busy = KillOnDrop([start(&world, &words)]);
    wait_until("all writes have started", || has_len(&told, WRITES as u64));

    let memory = || lost.status()["memory"].clone();
    let mut last = 0;
    let mut same = 0;
    wait_until("all writes block", || {
        let now = memory()["resident_bytes"].as_u64().unwrap() >> 20;
        same = if now == last { same + 1 } else { 0 };
        last = now;
        same == 5
    });

    let memory = memory();
    let part = memory["parts"].as_array().unwrap().iter().find(|p| p["part"] == "requests");
    let used = part.unwrap()["used_bytes"].as_u64().unwrap();
    assert!(used > 1 << 20 && used <= part.unwrap()["most_bytes"].as_u64().unwrap(), "{memory}");
    assert!(memory["most_resident_bytes"].as_u64().unwrap() <= BUDGET, "{memory}");
    assert!(has_len(&told, WRITES as u64), "no write should have completed");
    hanging.go_on();
    let ended = ends_within(&mut busy.0[0], PATIENCE);
    assert!(ended.is_some_and(|status| status.success()));
    assert!(has_len(&told, 2 * WRITES as u64));

    for n in 0..WRITES {
        let byte = u8::try_from(n % 251 + 1).unwrap();
        let now = fs::read(mount.path(&n.to_string())).unwrap();
        assert!(now[..100] == old(n).as_bytes()[..100] && now[100..] == vec![byte; 1_000_000]);
    }
    assert!(lost.status()["memory"]["most_resident_bytes"].as_u64().unwrap() <= BUDGET);
    mount.umount().ok();
}

#[test]
fn volume_works_with_stuck_backend_and_reports_it() {
    let world = World::mountable();
    let hanging = HangingDirectory::new(&world);
    let volume = volume(&world, "min=1,target=2,max=2", 1);
    volume.cairn(&["backend", "add", &format!("{}&complete=0", world.backend_url("good"))]).ok();
    let mount = volume.mount();
    fs::write(mount.path("first"), b"first").unwrap();
    mount.umount().ok();
    hanging.hang();

    let mount = volume.mount();
    let state = || {
        let status = volume.status();
        let backends = status["backends"].as_array().unwrap().clone();
        let b = backends.into_iter().find(|backend| backend["id"] == "b").unwrap();
        (b["state"].to_string(), b["last_error"].to_string())
    };
    assert!(state().0.contains("down") && state().1.contains("disk is hung"), "{:?}", state());

    // The other backend receives the replicas.
    fs::write(mount.path("second"), b"second").unwrap();
    wait_until("the replication queue is empty", || volume.status()["queue"]["pending"] == 0);
    mount.umount().ok();

    // Stop the daemon after the disk starts hanging during a mount.
    hanging.go_on();
    let mount = volume.mount();
    wait_until("the backend is up", || state().0.contains("up"));
    hanging.hang();
    fs::write(mount.path("third"), b"third").unwrap();
    kill_process(mount.pid(), Signal::TERM).unwrap();
    mount.forget();

    // The kernel waits for a request that the hung filesystem has accepted, so the process remains
    // a zombie until it responds. Check only that the volume is released.
    let lock = fs::File::open(volume.dir.join("lock")).unwrap();
    let how = rustix::fs::FlockOperation::NonBlockingLockShared;
    wait_until("the daemon releases the volume", || rustix::fs::flock(&lock, how).is_ok());
    drop(lock);
    hanging.go_on();
    let mount = volume.mount();
    for name in ["first", "second", "third"] {
        assert_eq!(fs::read(mount.path(name)).unwrap(), name.as_bytes());
    }

    wait_until("the backend is up and caught up", || {
        state().0.contains("up") && volume.status()["queue"]["pending"] == 0
    });
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn recovery_and_mount_tolerate_dead_backend_mount() {
    let world = World::mountable();
    let hanging = HangingDirectory::new(&world);
    let volume = world.volume(&["hanging/b", "c"], "min=1,target=3,max=3");
    let mount = volume.mount();
    fs::write(mount.path("precious"), b"on all").unwrap();
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();

    // Kill bindfs, so that every call on its mount fails with ENOTCONN.
    hanging.send(Signal::KILL);
    wait_until("the backend fails with ENOTCONN", || {
        fs::metadata(hanging.at.join("b")).is_err_and(|e| e.raw_os_error() == Some(107))
    });
    volume.cairn(&["recover", "--from", &world.backend_url("c")]).ok();
    let mount = volume.mount();
    assert_eq!(fs::read(mount.path("precious")).unwrap(), b"on all");

    fs::write(mount.path("new"), b"on one").unwrap();
    let status = volume.status();
    let states: Vec<&str> = status["backends"]
        .as_array()
        .unwrap_or_else(|| panic!("{status:#}"))
        .iter()
        .filter_map(|backend| backend["state"].as_str())
        .collect();
    assert!(states.contains(&"down") && states.contains(&"up"), "{states:?}");
}

#[test]
fn stuck_readahead_does_not_block_local_reads() {
    let world = World::mountable();
    let hanging = HangingDirectory::new(&world);
    let lost = volume(&world, "min=1,target=2,max=2", 3600);
    // Each file gets a segment of its own.
    lost.set(&["mount.memory_file_bytes=16KiB"]);
    let mount = lost.mount();
    let names: Vec<String> = (0..40).map(|n| format!("cold-{n}")).collect();
    for name in &names {
        fs::write(mount.path(name), name.repeat(30_000)).unwrap();
    }

    mount.umount().ok();
    for shard in fs::read_dir(lost.dir.join("store/segments")).unwrap() {
        fs::remove_dir_all(shard.unwrap().path()).unwrap();
    }

    let mount = lost.mount_with(&["-o", "wait_on=fsync"]);
    fs::write(mount.path("local"), vec![1; 5 << 20]).unwrap();
    let local = fs::File::open(mount.path("local")).unwrap();
    rustix::fs::fadvise(&local, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    hanging.hang();

    let mut readers: Vec<Child> =
        names.iter().map(|name| start(&world, &["cat", &mount.text(name)])).collect();
    let is_reading = |child: &Child| {
        let input = fs::read_link(format!("/proc/{}/fd/3", child.id()));
        input.is_ok_and(|path| path.starts_with(&mount.at)) && sleeps(child)
    };
    wait_until("all readers block", || readers.iter().all(is_reading));

    let mut reader = KillOnDrop([start(&world, &["cat", &mount.text("local")])]);
    wait_until("the local file is read", || reader.0[0].try_wait().unwrap().is_some());
    assert!(reader.0[0].wait().unwrap().success());
    assert!(readers.iter_mut().all(|child| child.try_wait().unwrap().is_none()));
    hanging.go_on();
    assert!(readers.iter_mut().all(|child| child.wait().unwrap().success()));
    drop(local);
    mount.umount().ok();
}
