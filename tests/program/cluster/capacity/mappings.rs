//! Memory mappings on a node that does not write.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::process::Stdio;
use std::time::UNIX_EPOCH;

use crate::cluster::site::{Site, await_file, write_synced};
use crate::support::{Mount, Random, World, wait_until};

/// Maps a file, and prints its first bytes for each line of input.
const MAPPER: &str = "
import mmap, os, sys
view = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, prot=mmap.PROT_READ)
for _ in sys.stdin: print(view[:3].decode(), flush=True)
";

fn assert_mapping_follows(world: &World, writer: &Mount<'_>, reader: &Mount<'_>) {
    // The journal takes the small changes, and the large one is committed.
    let large = [b"big".to_vec(), Random::new(1).bytes(3 << 20)].concat();
    let changes = [b"two".to_vec(), large, b"end".to_vec()];

    // A file with an old time is read through the page cache, and a recent one is not.
    for (name, keeps_time) in [("recent", false), ("old", true)] {
        let file = File::create(writer.path(name)).unwrap();
        let change = |data: &[u8]| {
            file.write_all_at(data, 0).unwrap();
            if keeps_time {
                file.set_modified(UNIX_EPOCH).unwrap();
            }
            file.sync_all().unwrap();
        };
        change(b"one");
        write_synced(&writer.path("marker"), name).unwrap();
        await_file(reader, "marker", name);

        let mut command = world.command("python3");
        command.args(["-c", MAPPER, &reader.text(name)]);
        let mut mapper = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut input = mapper.stdin.take().unwrap();
        let mut output = BufReader::new(mapper.stdout.take().unwrap()).lines();
        let mut shows = |data: &[u8]| {
            input.write_all(b"\n").unwrap();
            output.next().unwrap().unwrap().as_bytes() == &data[..3]
        };

        assert!(shows(b"one"));
        for data in &changes {
            change(data);
            wait_until("the mapping has the new bytes", || shows(data));
        }
        drop(input);
        assert!(mapper.wait().unwrap().success());
    }
}

#[test]
fn mapping_on_a_follower_shows_changes() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let writer = volume.mount();
    write_synced(&writer.path("marker"), "first").unwrap();

    let follow = ["--follow", &world.backend_url("b"), "--poll", "100ms"];
    let (reader, _) = world.folder("follower").mount_apart(&follow);
    assert_mapping_follows(&world, &writer, &reader);
}

#[test]
fn mapping_on_a_node_shows_changes() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let leader = site.mount("a", "master", &[]);
    let reader = site.mount("b", "worker", &[]);
    assert_mapping_follows(&world, &leader, &reader);
}
