//! Tests of the routes that read, upload, export and import files.

use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;

use reqwest::Method;
use reqwest::header::LOCATION;
use rustix::fs::XattrFlags;
use serde_json::Value;

use crate::support::{HttpMount, HttpResponse, World, token, wait_until};

#[test]
fn uploads_are_atomic_and_reads_support_ranges() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let operator = token(&volume, "op", "operator");
    let admin = token(&volume, "ann", "admin");
    fs::create_dir(site.mount.path("d")).unwrap();
    let path = "/api/files/d/a%20b%ff";
    site.by(&operator, Method::PUT, path, "text").is(403, "forbidden");
    let sent = site.by(&admin, Method::PUT, path, "some text");
    assert_eq!((sent.status, &sent.json()["result"]), (201, &"TARGET_ACHIEVED".into()));

    let here = site.mount.at.join(OsStr::from_bytes(b"d/a b\xff"));
    assert_eq!(fs::read(&here).unwrap(), b"some text");
    site.by(&admin, Method::PUT, path, "other").is(409, "busy");
    site.by(&admin, Method::PUT, "/api/files/none/file", "").is(404, "not_found");
    let get = |token: &str, path: &str| site.by(token, Method::GET, path, "");
    get(&site.viewer, path).is(403, "forbidden");
    assert_eq!(get(&operator, path).body, "some text");

    let bearer = format!("Bearer {operator}");
    let part = [("authorization", bearer.as_str()), ("range", "bytes=5-8")];
    let part = site.ask(Method::GET, path, &part, "");
    assert_eq!((part.status, part.body.as_str()), (206, "text"));

    fs::set_permissions(&here, fs::Permissions::from_mode(0o600)).unwrap();
    get(&operator, path).is(403, "forbidden");
    assert_eq!(get(&admin, path).body, "some text");
    assert_eq!(get(&operator, "/api/files/d").json()["entries"].as_array().unwrap().len(), 1);
    assert_eq!(get(&operator, "/api/files/").json()["entries"][0]["name"], "d");
    get(&operator, "/api/files/../../etc/passwd").is(404, "not_found");
    let info = site.documented("/api/info?path=/d/a%20b%ff");
    assert_eq!(info["cid"], sent.json()["cid"]);

    // An aborted upload leaves no file, visible or hidden.
    let mut stream =
        std::net::TcpStream::connect(site.url.strip_prefix("http://").unwrap()).unwrap();
    let head = format!(
        "PUT /api/files/d/half HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {admin}\r\n\
         Content-Length: 1000000\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(&[7; 1000])).unwrap();

    let spool = volume.dir.join("spool");
    let waiting = || fs::read_dir(&spool).map_or(0, Iterator::count);
    wait_until("the upload has started", || waiting() == 1);
    drop(stream);
    wait_until("the aborted upload is cleaned up", || waiting() == 0);
    assert_eq!(fs::read_dir(site.mount.path("d")).unwrap().count(), 1);
}

#[test]
fn replace_and_delete_honor_preconditions() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = format!("Bearer {}", token(&volume, "ann", "admin"));
    let ask = |method: Method, path: &str, matching: Option<&str>, body: &str| {
        let mut head = vec![("authorization", admin.as_str())];
        head.extend(matching.map(|tag| ("if-match", tag)));
        site.ask(method, &format!("/api/files/{path}"), &head, body)
    };

    let tag = |got: &HttpResponse| got.head["etag"].to_str().unwrap().to_owned();
    fs::create_dir(site.mount.path("d")).unwrap();
    let here = site.mount.path("d/file");
    fs::write(&here, "first").unwrap();
    fs::set_permissions(&here, fs::Permissions::from_mode(0o640)).unwrap();
    rustix::fs::setxattr(&here, "user.colour", b"blue", XattrFlags::empty()).unwrap();

    // The kernel has the name cached, and an open handle can still read the old content.
    let mut open = fs::File::open(&here).unwrap();
    let first = tag(&ask(Method::GET, "d/file", None, ""));
    ask(Method::PUT, "d/file", None, "second").is(409, "busy");
    ask(Method::PUT, "d/file", Some("\"other\""), "second").is(412, "precondition_failed");
    ask(Method::PUT, "d/none", Some("*"), "second").is(412, "precondition_failed");
    let second = ask(Method::PUT, "d/file", Some(&first), "second");
    assert_eq!(second.status, 200, "{}", second.body);
    assert_eq!(fs::read(&here).unwrap(), b"second");

    let mut old = String::new();
    std::io::Read::read_to_string(&mut open, &mut old).unwrap();
    assert_eq!(old, "first");
    assert_eq!(fs::metadata(&here).unwrap().permissions().mode() & 0o7777, 0o640);

    let mut colour = [0; 8];
    let len = rustix::fs::getxattr(&here, "user.colour", &mut colour[..]).unwrap();
    assert_eq!(&colour[..len], b"blue");

    // A stale ETag can neither replace nor delete the file.
    ask(Method::PUT, "d/file", Some(&first), "third").is(412, "precondition_failed");
    ask(Method::DELETE, "d/file", Some(&first), "").is(412, "precondition_failed");
    assert_eq!(tag(&ask(Method::GET, "d/file", None, "")), tag(&second));
    assert_eq!(ask(Method::PUT, "d/file?replace=true", None, "third").status, 200);
    assert_eq!(ask(Method::PUT, "d/new?replace=true", None, "new").status, 201);

    ask(Method::PUT, "d?replace=true", None, "no file").is(409, "busy");
    ask(Method::DELETE, "d", None, "").is(409, "busy");
    let operator = token(&volume, "op", "operator");
    site.by(&operator, Method::DELETE, "/api/files/d/file", "").is(403, "forbidden");
    for path in ["d/file", "d/new", "d"] {
        assert_eq!(ask(Method::DELETE, path, None, "").status, 204, "{path}");
        assert!(!site.mount.path(path).exists(), "{path}");
    }
    ask(Method::DELETE, "d/file", None, "").is(404, "not_found");

    // Symlinks are not followed, so files outside the volume are safe.
    let outside = world.path("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "kept").unwrap();
    std::os::unix::fs::symlink(&outside, site.mount.path("link")).unwrap();
    assert!(ask(Method::DELETE, "link/file", None, "").status >= 400);
    assert!(ask(Method::PUT, "link/file?replace=true", None, "other").status >= 400);
    assert_eq!(fs::read(outside.join("file")).unwrap(), b"kept");
}

#[test]
fn chunked_upload_resumes_after_crash() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = format!("Bearer {}", token(&volume, "ann", "admin"));
    fs::create_dir(site.mount.path("d")).unwrap();
    let ask =
        |site: &HttpMount<'_>, method: Method, path: &str, head: &[(&str, &str)], body: &str| {
            let mut all = vec![("authorization", admin.as_str()), ("tus-resumable", "1.0.0")];
            all.extend(head);
            site.ask(method, path, &all, body)
        };

    // The path is `d/a b` in base64.
    let to = ("upload-metadata", "filename eA==,path ZC9hIGI=");
    let begun = ask(&site, Method::POST, "/api/uploads", &[to, ("upload-length", "10")], "");
    assert_eq!(begun.status, 201, "{}", begun.body);

    let at = begun.head[LOCATION].to_str().unwrap().to_owned();
    assert!(begun.head.contains_key("upload-expires"));

    let piece = |site: &HttpMount<'_>, from: &str, body: &str| {
        let kind = ("content-type", "application/offset+octet-stream");
        ask(site, Method::PATCH, &at, &[kind, ("upload-offset", from)], body)
    };
    let offset = |got: &HttpResponse| got.head["upload-offset"].to_str().unwrap().to_owned();
    assert_eq!(offset(&piece(&site, "0", "0123")), "4");
    piece(&site, "9", "9").is(409, "busy");
    piece(&site, "4", "4567890").is(400, "usage");

    // An aborted request keeps the bytes received so far.
    let host = site.url.strip_prefix("http://").unwrap();
    let mut stream = std::net::TcpStream::connect(host).unwrap();
    let head = format!(
        "PATCH {at} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {admin}\r\n\
         Tus-Resumable: 1.0.0\r\nUpload-Offset: 4\r\n\
         Content-Type: application/offset+octet-stream\r\nContent-Length: 6\r\n\r\n45"
    );
    stream.write_all(head.as_bytes()).unwrap();
    drop(stream);

    let far = |site: &HttpMount<'_>| offset(&ask(site, Method::HEAD, &at, &[], ""));
    wait_until("the partial upload is stored", || far(&site) == "6");
    let HttpMount { mount, .. } = site;
    mount.kill();
    volume.cairn(&["token", "revoke", "viewer"]).ok();
    let site = HttpMount::new(&volume);
    assert_eq!(far(&site), "6");
    assert!(!site.mount.path("d/a b").exists());

    let last = piece(&site, "6", "6789");
    assert_eq!((last.status, offset(&last).as_str()), (204, "10"), "{}", last.body);
    assert_eq!(fs::read(site.mount.path("d/a b")).unwrap(), b"0123456789");
    assert_eq!(offset(&ask(&site, Method::HEAD, &at, &[], "")), "10");

    // Cover an existing path, an empty file, data in the creation request, and a cancelled upload.
    ask(&site, Method::POST, "/api/uploads", &[to, ("upload-length", "3")], "").is(409, "busy");
    let again = ("upload-metadata", "path ZC9hIGI=,replace dHJ1ZQ==");
    let kind = ("content-type", "application/offset+octet-stream");
    let at_once = [again, ("upload-length", "3"), kind];
    assert_eq!(ask(&site, Method::POST, "/api/uploads", &at_once, "new").status, 201);
    assert_eq!(fs::read(site.mount.path("d/a b")).unwrap(), b"new");

    let empty = [again, ("upload-length", "0")];
    assert_eq!(ask(&site, Method::POST, "/api/uploads", &empty, "").status, 201);
    assert_eq!(fs::read(site.mount.path("d/a b")).unwrap(), b"");

    let given_up = ask(&site, Method::POST, "/api/uploads", &[again, ("upload-length", "9")], "");
    let given_up = given_up.head[LOCATION].to_str().unwrap();
    assert_eq!(ask(&site, Method::DELETE, given_up, &[], "").status, 204);
    ask(&site, Method::DELETE, given_up, &[], "").is(404, "not_found");

    let mut uploads = fs::read_dir(volume.dir.join("uploads")).unwrap();
    assert!(uploads.all(|upload| !upload.unwrap().path().join("data").exists()));
    let unspoken = [("authorization", admin.as_str()), ("upload-length", "1")];
    site.ask(Method::POST, "/api/uploads", &unspoken, "").is(412, "precondition_failed");
}

#[test]
fn tree_export_and_import_over_http() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = format!("Bearer {}", token(&volume, "ann", "admin"));
    fs::create_dir_all(site.mount.path("d/below")).unwrap();
    fs::write(site.mount.path("d/below/file"), vec![7; 1_500_000]).unwrap();
    fs::write(site.mount.path("d/other"), "some text").unwrap();

    let send = |path: &str, archive: Vec<u8>| {
        site.runtime.block_on(async {
            let at = format!("{}/api/files/{path}", site.url);
            let request = site.client.put(at).header("authorization", &admin).body(archive);
            let answer = request.send().await.unwrap();
            let status = answer.status().as_u16();
            (status, serde_json::from_str::<Value>(&answer.text().await.unwrap()).unwrap())
        })
    };

    let archive = site.runtime.block_on(async {
        let at = format!("{}/api/files/d?format=car", site.url);
        let answer = site.client.get(at).header("authorization", &admin).send().await.unwrap();
        answer.bytes().await.unwrap().to_vec()
    });
    let (status, made) = send("again?format=car", archive.clone());
    assert_eq!((status, &made["result"]), (201, &"TARGET_ACHIEVED".into()), "{made}");
    assert_eq!(made["cid"], site.get("/api/info?path=d").json()["cid"]);

    let read = |path: &str| fs::read(site.mount.path(path)).unwrap();
    assert_eq!(read("again/below/file"), read("d/below/file"));

    let half = archive[..archive.len() / 2].to_vec();
    for (path, archive, wanted) in [
        ("again?format=car", archive, 400),
        ("half?format=car", half, 400),
        ("zip?format=zip", Vec::new(), 400),
    ] {
        let (status, said) = send(path, archive);
        assert_eq!(status, wanted, "{path}: {said}");
    }
    assert_eq!(fs::read_dir(&site.mount.at).unwrap().count(), 2);
}
