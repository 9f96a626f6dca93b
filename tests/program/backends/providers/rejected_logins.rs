//! A login that a server has rejected is not repeated by each probe.

use std::fs;

use cairnfs_backends::{ErrorKind, open};

use super::quirks::Quirks;
use super::rclone::Remote;
use super::{POLICY, spec, write_private};
use crate::support::{DavKind, DavServer, Sshd, World};

/// Opens a backend as a probe does, and checks that only the first attempt reaches its server.
fn assert_pause(url: &str, count_logins: impl Fn() -> usize) {
    let attempt = || {
        let Err(error) = open(&spec(url), false) else { panic!("{url} should be rejected") };
        assert_eq!(error.kind, ErrorKind::Denied, "{error}");
        error.message
    };
    let earlier = count_logins();
    attempt();
    let logins = count_logins();
    assert!(logins > earlier, "{url}");

    for _ in 0..3 {
        let message = attempt();
        assert!(message.contains("after some minutes"), "{message}");
    }
    assert_eq!(count_logins(), logins, "{url}");
}

#[test]
fn rejected_password_waits_until_it_changes() {
    let world = World::new();
    let server = DavServer::start(&world, DavKind::Rclone);
    let proxy = Quirks::start(&world, server.port(), "rejects-logins");
    let port = proxy.fake.port();
    let count_logins = || proxy.requests().lines().count();

    assert_pause(&Remote::webdav(&world, port).url("folder", ""), count_logins);

    let secret = world.path("secret");
    for place in
        [format!("webdav://127.0.0.1:{port}/folder"), format!("ipfs://127.0.0.1:{port}/folder")]
    {
        for password in ["basic:ann:first", "basic:ann:second"] {
            write_private(&secret, password, 0o600);
            assert_pause(&format!("{place}?auth=file:{}", secret.display()), count_logins);
        }
    }
}

#[test]
fn rejected_ssh_key_waits_for_a_request() {
    let world = World::mountable();
    let server = Sshd::start(&world);
    let volume = world.volume_on(&[], POLICY);
    let _mount = volume.mount();

    // The user authorizes the key after the first attempt.
    let url = server.url("folder");
    world.run_ok("mv", &["authorized", "revoked"]);
    volume.cairn(&["backend", "add", &url]).fails(1, &["authorized_keys"]);
    world.run_ok("mv", &["revoked", "authorized"]);
    volume.cairn(&["backend", "add", &url]).ok();

    let stranger = server.url_with(server.port(), "folder", "stranger", "known");
    let count_logins = || {
        let log = fs::read_to_string(world.path("sshd.log")).unwrap();
        log.matches("Failed publickey").count()
    };
    assert_pause(&stranger, count_logins);
}
