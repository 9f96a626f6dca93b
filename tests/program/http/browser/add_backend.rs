//! The form that tests and adds a backend, against real servers that work, refuse and hang.

use std::fs;
use std::net::TcpListener;

use url::Url;

use super::{Dashboard, copies_on};
use crate::support::{
    DavKind, DavServer, KuboDaemon, S3Server, Sshd, World, free_port, wait_until,
};

/// A kind of backend, and a server of that kind.
struct Server<'s> {
    /// The name of the form.
    kind: &'s str,
    port: u16,
    /// Returns the URL of a new backend, on the server that listens at a port.
    url: &'s dyn Fn(u16) -> String,
    /// Returns a URL that the server itself refuses.
    refused_url: String,
    /// Lists what is stored on the server.
    contents: &'s dyn Fn() -> String,
}

/// Fills in the form with the address and the settings of `url`, and presses a button.
fn submit(page: &Dashboard<'_>, server: &Server<'_>, url: &str, button: &str) {
    page.visit(&format!("/add-backend?kind={}", server.kind));
    page.click("form details summary");
    page.fill("#place", url.split('?').next().unwrap());
    page.fill("#id", "new");
    for (name, value) in Url::parse(url).unwrap().query_pairs() {
        if page.run(&format!("return document.getElementById('{name}').tagName")) == "SELECT" {
            page.click(&format!("#{name} option[value='{value}']"));
        } else {
            page.fill(&format!("#{name}"), &value);
        }
    }
    page.click(&format!("button[value={button}]"));
}

fn test_and_add(world: &World, server: &Server<'_>) {
    let volume = world.volume(&[], "min=1,target=2");
    volume.cairn(&["config", "set", "access.http_sources=*", "replication.call_deadline_s=3"]).ok();
    let page = Dashboard::start(world, &volume);
    fs::write(page.path("notes"), "some text").unwrap();
    let untouched = (server.contents)();
    let url = (server.url)(server.port);

    // It accepts connections, and never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let hanging_url = (server.url)(silent.local_addr().unwrap().port());
    for bad_url in [&server.refused_url, &(server.url)(free_port()), &hanging_url] {
        for (button, failure) in [("test", "complete the backend test"), ("add", "add the backend")]
        {
            submit(&page, server, bad_url, button);
            page.wait_for(&format!("Could not {failure}"));
            assert_eq!(page.run("return document.getElementById('id').value"), "new");
            assert_eq!(copies_on(&volume, "new"), None, "{bad_url}");
        }
        page.check_layout(&format!("refused-{}", server.kind));
    }

    submit(&page, server, &url, "test");
    page.wait_for("passed all");
    assert_eq!((server.contents)(), untouched, "the test has left something behind");

    page.click("button[value=add]");
    page.wait_for("Added the backend new");
    wait_until("the file is copied", || copies_on(&volume, "new") == Some(1));
    volume.cairn(&["pin", "verify", &page.site.mount.text("notes"), "--wait"]).ok();
}

#[test]
fn s3_is_tested_and_added() {
    let world = World::mountable();
    let s3 = S3Server::start(&world);
    let url = |port| s3.url_by(port, "new", "&domain=s3");
    let refused_url = url(s3.port()).replacen("s3://", "s3://no-such-", 1);
    let contents = || format!("{:?}", s3.objects(""));
    test_and_add(
        &world,
        &Server { kind: "s3", port: s3.port(), url: &url, refused_url, contents: &contents },
    );
}

#[test]
fn sftp_is_tested_and_added() {
    let world = World::mountable();
    let sshd = Sshd::start(&world);
    let served = world.make_dir("served");
    world.run_ok("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &world.text("other-key")]);
    let url = |port| sshd.url_by(port, "served/new") + "&domain=nas";
    let refused_url = sshd.url_with(sshd.port(), "served/new", "other-key", "known");
    let contents = || world.run_ok("find", &[served.to_str().unwrap()]);
    test_and_add(
        &world,
        &Server { kind: "sftp", port: sshd.port(), url: &url, refused_url, contents: &contents },
    );
}

#[test]
fn webdav_is_tested_and_added() {
    let world = World::mountable();
    let dav = DavServer::start(&world, DavKind::Rclone);
    let url = |port| dav.url_by(port, "new", "&domain=dav");
    let refused_url = format!("webdav://127.0.0.1:{}/new?durable=1", dav.port());
    let contents = || world.run_ok("find", &[dav.dir().to_str().unwrap()]);
    test_and_add(
        &world,
        &Server { kind: "webdavs", port: dav.port(), url: &url, refused_url, contents: &contents },
    );
}

#[test]
fn kubo_is_tested_and_added() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let url = |port| format!("ipfs://127.0.0.1:{port}/new?domain=kubo&public=1");
    // The gateway does not serve the RPC API.
    let refused_url = url(Url::parse(&kubo.gateway()).unwrap().port().unwrap());
    let contents =
        || kubo.ipfs(&["files", "ls", "/"]).ok().stdout + &kubo.ipfs(&["pin", "ls"]).ok().stdout;
    test_and_add(
        &world,
        &Server { kind: "ipfs", port: kubo.port(), url: &url, refused_url, contents: &contents },
    );
}
