//! A backend with more packs than one folder takes, as a directory and behind real servers.

use std::fs;
use std::time::Duration;

use cairnfs_backends::{BackendSpec, open};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::Block;

use crate::support::{DavKind, DavServer, Sshd, World, all_read, write_files};

const PACKS_PER_FOLDER: u32 = 1000;

#[test]
fn packs_in_subfolders_are_shared_by_directory_webdav_and_sftp() {
    let world = World::mountable();
    let dav = DavServer::start(&world, DavKind::Rclone);
    let sshd = Sshd::start(&world);
    let settings = "&id=b&domain=b&compress=zstd";
    let directory = format!("file://{}?{}", world.text("dav/b"), &settings[1..]);
    let format = || {
        let marker = fs::read(world.path("dav/b/cairn-backend.json")).unwrap();
        serde_json::from_slice::<serde_json::Value>(&marker).unwrap()["format"].clone()
    };

    let bridge = Bridge::start(2).unwrap();
    let filled = open(&BackendSpec::parse(&directory, &[]).unwrap(), true).unwrap();
    for number in 0..PACKS_PER_FOLDER {
        let block = Block::raw(number.to_le_bytes().to_vec().into());
        bridge.wait(Duration::from_mins(1), filled.put(&block)).unwrap().unwrap();
    }
    drop(filled);
    assert_eq!(format(), 1, "earlier releases can still read a flat backend");

    let volume = world.volume_on(std::slice::from_ref(&directory), "min=2,target=2");
    volume.mount().umount().ok();
    assert_eq!(format(), 2);

    let nested = || fs::read_dir(world.path("dav/b/packs/f000001")).unwrap().count();
    let urls = [dav.url("b", settings), sshd.url("dav/b") + settings, directory];
    for (round, url) in urls.iter().enumerate() {
        fs::remove_dir_all(&volume.dir).unwrap();
        volume.cairn(&["recover", "--from", url]).ok();
        let mount = volume.mount();
        all_read(&mount.at, round * 4);

        let before = nested();
        write_files(&mount.at, round * 4..round * 4 + 4);
        volume.cairn(&["sync"]).ok();
        assert!(nested() > before, "{url}");
        volume.cairn(&["pin", "verify", &mount.text(""), "--wait"]).ok();
        mount.umount().ok();
    }
}
