//! The requirements of tus 1.0 that ordinary uploads do not exercise.

use reqwest::Method;

use crate::support::{HttpMount, World, token};

#[test]
fn finished_upload_errors_and_method_override_follow_the_protocol() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2,max=2");
    let site = HttpMount::new(&volume);
    let admin = format!("Bearer {}", token(&volume, "admin", "admin"));
    let ask = |method, path: &str, more: &[(&str, &str)], body| {
        let common = [("authorization", admin.as_str()), ("tus-resumable", "1.0.0")];
        let response = site.ask(method, path, &[&common, more].concat(), body);
        assert_eq!(response.head["tus-resumable"], "1.0.0", "{}", response.body);
        response
    };

    let about = [("upload-length", "5"), ("upload-metadata", "path YQ==")];
    let created = ask(Method::POST, "/api/uploads", &about, "");
    let upload = created.head["location"].to_str().unwrap();
    let patch = [
        ("x-http-method-override", "PATCH"),
        ("upload-offset", "0"),
        ("content-type", "application/offset+octet-stream"),
    ];
    assert_eq!(ask(Method::POST, upload, &patch, "hello").status, 204);
    assert_eq!(std::fs::read(site.mount.path("a")).unwrap(), b"hello");

    // A client that missed the response repeats its request, and then asks for the offset.
    assert_eq!(ask(Method::POST, upload, &patch, "hello").status, 409);
    let finished = ask(Method::HEAD, upload, &[("x-http-method-override", "DELETE")], "");
    assert_eq!((finished.status, finished.head["upload-offset"].to_str().unwrap()), (200, "5"));
    assert_eq!(ask(Method::DELETE, upload, &[], "").status, 204);
    assert_eq!(ask(Method::HEAD, upload, &[], "").status, 404);

    let old = site.ask(
        Method::HEAD,
        upload,
        &[("authorization", &admin), ("tus-resumable", "0.2.2")],
        "",
    );
    assert_eq!((old.status, old.head["tus-version"].to_str().unwrap()), (412, "1.0.0"));
    assert_eq!(site.ask(Method::HEAD, upload, &[], "").head["tus-resumable"], "1.0.0");
}
