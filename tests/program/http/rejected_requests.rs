//! Tests that a client receives the error response even while it is still sending the request.

use std::fs;

use reqwest::Method;

use crate::support::{HttpMount, World, token};

#[test]
fn client_rejected_mid_upload_receives_error() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let viewer = token(&volume, "eve", "viewer");
    fs::write(site.mount.path("file"), "it stands there").unwrap();

    let long = "more than any buffer on the way holds ".repeat(200_000);
    for _ in 0..10 {
        let path = "/api/files/file";
        site.by(&viewer, Method::PUT, path, &long).is(403, "forbidden");
        site.by("nobody", Method::PUT, path, &long).is(401, "unauthenticated");
        let exists = site.by(&admin, Method::PUT, path, &long);
        assert!((400..500).contains(&exists.status), "{}", exists.body);
        assert!(exists.body.contains("exists"), "{}", exists.body);
    }
    assert_eq!(fs::read_to_string(site.mount.path("file")).unwrap(), "it stands there");
}
