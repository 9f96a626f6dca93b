//! An upload that has not succeeded leaves nothing behind.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;

use reqwest::Method;

use crate::support::{HttpMount, World, token, wait_until};

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn no_way_back_returns_a_partial_upload() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    fs::create_dir(site.mount.path("d")).unwrap();
    fs::write(site.mount.path("d/whole"), "text").unwrap();

    let mut stream = TcpStream::connect(site.url.strip_prefix("http://").unwrap()).unwrap();
    let head = format!(
        "PUT /api/files/d/half HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {admin}\r\n\
         Content-Length: 1000000\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(&[7; 1000])).unwrap();
    // The kernel may keep its listing of the folder until the upload ends.
    wait_until("the upload has started", || volume.status()["files"] == 2);

    // This stands for an import that has created a part of its tree.
    let import = site.mount.path("d/.cairn-import-67e55044-10b1-426f-9247-bb680e5fe0c8/below");
    fs::create_dir_all(&import).unwrap();
    fs::write(import.join("file"), "partial").unwrap();

    volume.cairn(&["snapshot", "create", "s"]).ok();
    world.cairn_ok(&["backup", "create", "mnt", "--to", "usb"]);
    world.cairn_ok(&["backup", "restore", "--from", "usb", "--to", "out"]);
    volume.cairn(&["sync"]).ok();
    let in_snapshot = names(&site.mount.path(".snapshots/s/d"));

    site.mount.kill();
    let (recovered, report) = world.recover("b", "recovered");
    let (mount, _) = recovered.mount_apart(&[]);
    let found = [in_snapshot, names(&world.path("out/d")), names(&mount.path("d"))];
    assert_eq!(found, [["whole"]; 3]);
    assert!(report.stdout.contains("Recovered 1 file"), "{report:?}");
    mount.umount().ok();
    recovered.cairn(&["fsck"]).ok();
}

#[test]
fn upload_without_its_copies_changes_nothing() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,on_degraded=fail");
    volume.set(&["replication.level_deadline_s=1"]);
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    assert_eq!(site.by(&admin, Method::PUT, "/api/files/old", "first").status, 201);

    fs::rename(world.path("b"), world.path("b.lost")).unwrap();
    for path in ["/api/files/new", "/api/files/old?replace=true"] {
        let response = site.by(&admin, Method::PUT, path, &path.repeat(100));
        assert_eq!(response.status, 409, "{}", response.body);
    }

    assert_eq!(names(&site.mount.at), ["old"]);
    assert_eq!(fs::read_to_string(site.mount.path("old")).unwrap(), "first");
    fs::rename(world.path("b.lost"), world.path("b")).unwrap();
}
