//! Tests of SFTP URL parsing and connection errors.

use crate::{BackendSpec, ErrorKind, open};

fn spec(url: &str) -> BackendSpec {
    BackendSpec::parse(url, &[]).unwrap()
}

#[test]
fn parses_sftp_url() {
    for (text, id, same_location) in [
        ("sftp://me@nas/srv/cairn", "cairn", "sftp://nas:22/srv/cairn/?tier=x"),
        ("sftp://me@nas:2222/~/Copies?identity=/k&id=x", "x", "sftp://me@NAS:2222/~/Copies"),
        ("sftp://[::1]/a%20b?config=/c&known_hosts=/h", "a-b", "sftp://localhost/a%20b"),
    ] {
        let parsed = spec(text);
        assert_eq!(parsed.id.as_str(), id, "{text}");
        assert_eq!(spec(&parsed.url).url, parsed.url, "the stored URL round-trips");
        assert!(
            parsed.is_same_location(&spec(same_location)) && parsed.path().is_none(),
            "{same_location}"
        );
    }

    let first_home = spec("sftp://one@nas/~/x");
    let second_home = spec("sftp://two@nas/~/x");
    assert!(!first_home.is_same_location(&second_home));

    // Key and configuration paths are local to a machine and must not be taken from a manifest.
    let recorded_spec = spec("sftp://h/x?identity=/evil&config=/evil&known_hosts=/evil&tier=t");
    assert_eq!(recorded_spec.without_auth().url, "sftp://h/x?tier=t");

    let ours = spec("sftp://h/x?identity=/ours");
    assert_eq!(recorded_spec.with_auth_of(&ours).url, "sftp://h/x?tier=t&identity=%2Fours");
}

#[test]
fn invalid_sftp_url_gives_hint() {
    for (url, hint) in [
        ("sftp:///x", "write sftp://USER@HOST/folder"),
        ("sftp://nas", "a dedicated folder"),
        ("sftp://nas/", "a dedicated folder"),
        ("sftp://nas/~/", "a dedicated folder"),
        ("sftp://nas/~", "a dedicated folder"),
        ("sftp://nas/a//b", "a dedicated folder"),
        ("sftp://nas/a%0ab", "a dedicated folder"),
        ("sftp://-oProxyCommand=x/y", "write sftp://USER@HOST/folder"),
        ("sftp://-l@nas/y", "not a valid user name"),
        ("sftp://me:hidden@nas/y", "use a key, which SSH finds by itself or from identity="),
        ("sftp://nas/x?identity=key", "use an absolute path"),
        ("sftp://nas/x?identity=/a%22b", "use an absolute path"),
        ("sftp://nas/x?password=hidden", "identity="),
        ("sftp://nas/x?colour=red", "identity, config, known_hosts"),
    ] {
        let message = BackendSpec::parse(url, &[]).unwrap_err().to_string();
        assert!(message.contains(hint), "{url}: {message}");
        assert!(!message.contains("hidden"), "{message}");
        assert_eq!(message.lines().count(), 1, "{message}");
    }
}

#[test]
fn refused_connection_gives_hint() {
    // Find a local port that has no listener.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    drop(listener);

    let Err(error) = open(&spec(&format!("sftp://127.0.0.1:{port}/x?config=/dev/null")), true)
    else {
        panic!("the connection should be refused")
    };
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    assert!(error.message.contains("sshd is running"), "{error}");
}
