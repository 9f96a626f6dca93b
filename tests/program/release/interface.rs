//! Checks that the released commands, flags, defaults, exit codes, keys, routes and metrics remain.
//!
//! `interface.tsv` has one row for each, recorded from the binary of release 91adaaaf. Additions
//! are allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use cairnfs_backends::BackendSpec;
use reqwest::Method;
use serde_json::Value;

use super::FOURTH;
use crate::support::{HttpMount, Run, World, run, wait_until};

/// Returns the third column of the rows of one kind, grouped by the second column.
fn released(kind: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut rows = BTreeMap::<_, BTreeSet<_>>::new();
    for line in fs::read_to_string(FOURTH.fixture("interface.tsv")).unwrap().lines() {
        let mut columns = line.split('\t').map(str::to_owned);
        if columns.next().unwrap() == kind {
            rows.entry(columns.next().unwrap()).or_default().extend(columns);
        }
    }
    assert!(!rows.is_empty(), "no rows of the kind {kind}");
    rows
}

fn cairn(world: &World, line: &str) -> Run {
    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.args(line.split_whitespace()).env("CAIRN_VOLUME", world.path("volume"));
    run(command, Duration::from_mins(1))
}

/// Returns whether `value` has a path of keys, where `*` matches any element of a list. An empty
/// list passes, because lists such as the history depend on the fixture's age.
fn has_path(value: &Value, path: &[&str]) -> bool {
    match (path, value) {
        ([], _) => true,
        (["*", rest @ ..], Value::Array(items)) => {
            items.is_empty() || items.iter().any(|item| has_path(item, rest))
        }
        ([key, rest @ ..], _) => value.get(key).is_some_and(|inner| has_path(inner, rest)),
    }
}

#[test]
fn verbs_flags_and_defaults_remain() {
    let world = World::new();
    for verb in released("verb").keys() {
        cairn(&world, &format!("{verb} --help")).ok();
    }

    // `--help` prevents the command from running. Hidden aliases are also accepted.
    let is_accepted = |verb: &str, flag: &str| {
        !cairn(&world, &format!("{verb} {flag} --help")).stderr.contains("unexpected argument")
    };
    assert!(!is_accepted("mount", "--no-such-flag"));

    for (verb, flags) in released("flag") {
        flags.iter().for_each(|flag| assert!(is_accepted(&verb, flag), "{verb} {flag}"));
    }

    for (verb, defaults) in released("default") {
        let help = cairn(&world, &format!("{verb} -h")).ok().stdout;
        let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
        for default in &defaults {
            // Since 0.4.0, an export is a CARv1, which every IPFS tool reads.
            let is_car_version = verb == "export" && default == "[default: 2]";
            let default = if is_car_version { "[default: 1]" } else { default.as_str() };
            assert!(help.contains(default), "{verb} {default}");
        }
    }
}

#[test]
fn url_keys_remain() {
    for (url, keys) in released("url") {
        // The value may be refused, but not the key.
        let is_known = |key: &str| {
            let parsed = BackendSpec::parse(&format!("{url}{key}=1"), &[]);
            !parsed.is_err_and(|error| error.to_string().contains("is not a setting"))
        };
        assert!(!is_known("no_such_key"), "{url}");
        keys.iter()
            .flat_map(|keys| keys.split(' '))
            .for_each(|key| assert!(is_known(key), "{url}{key}"));
    }
}

#[test]
fn config_keys_keep_their_defaults() {
    let world = World::new();
    cairn(&world, "init").ok();
    fs::write(world.path("volume/cairn.toml"), "").unwrap();
    let rows = cairn(&world, "--json config show").ok().json();
    for (key, defaults) in released("config") {
        let row = rows.as_array().unwrap().iter().find(|row| row["key"] == key);
        for default in defaults {
            let default: Value = serde_json::from_str(&default).unwrap();
            assert_eq!(row.map(|row| &row["value"]), Some(&default), "{key}");
        }
    }
}

#[test]
fn cargo_features_remain() {
    let manifest: toml::Table = include_str!("../../../Cargo.toml").parse().unwrap();
    for feature in released("feature").keys() {
        assert!(manifest["features"].get(feature).is_some(), "{feature}");
    }
}

#[test]
fn version_names_the_commit() {
    let world = World::new();
    let commit = env!("CAIRN_COMMIT");
    let head = world.run("git", &["-C", env!("CARGO_MANIFEST_DIR"), "rev-parse", "HEAD"]);
    // A source archive has no repository.
    assert!(head.code != 0 || commit.len() == 8 && commit.bytes().all(|b| b.is_ascii_hexdigit()));
    let expected = format!("cairn {} ({commit})\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(world.cairn_ok(&["--version"]), expected);
    assert_eq!(world.cairn_ok(&["version"]), expected);
    assert_eq!(world.cairn(&["--json", "version"]).ok().json()["commit"], commit);
}

#[test]
fn json_keys_exit_codes_routes_and_metrics_remain() {
    let world = World::mountable();
    let site = HttpMount::new(&FOURTH.unpack(&world, "unmounted"));
    FOURTH.extract(&world, "backups");

    for (command, paths) in released("json") {
        // The changelog's upgrade step for a new plaintext target of an encrypted volume.
        let command = command.replace("--to backups-new", "--to backups-new?encrypt=0");
        // Some keys appear once a backend has been probed.
        wait_until(&format!("`{command}` has its keys"), || {
            let output = cairn(&world, &format!("--json {command}")).ok().stdout;
            // Some commands print one value per line.
            let mut values = serde_json::Deserializer::from_str(&output).into_iter::<Value>();
            let value = values.next().unwrap().unwrap();
            let lacks =
                |path: &&String| !has_path(&value, &path.split('/').collect::<Vec<_>>()[1..]);
            paths.iter().find(lacks).inspect(|path| eprintln!("{command}: no {path}")).is_none()
        });
    }

    world.make_dir("other");
    let export = fs::read(world.path("export.car")).unwrap();
    fs::write(world.path("damaged.car"), &export[..100_000]).unwrap();
    for (command, code) in released("exit") {
        let ran = cairn(&world, &command);
        assert_eq!(code, [ran.code.to_string()].into(), "{ran:?}");
    }

    let document = site.by(&site.viewer, Method::GET, "/api/openapi.json", "").json();
    for (method, paths) in released("route") {
        for path in paths {
            assert!(document["paths"][&path][&method].is_object(), "{method} {path}");
        }
    }

    for (route, names) in released("parameter") {
        let (method, path) = route.split_once(' ').unwrap();
        let parameters = document["paths"][path][method]["parameters"].as_array().unwrap();
        for name in names {
            assert!(parameters.iter().any(|one| one["name"] == name), "{route} {name}");
        }
    }

    let metrics = cairn(&world, "stats").ok().stdout;
    for name in released("metric").keys() {
        assert!(metrics.contains(&format!("# TYPE {name} ")), "{name}");
    }
}
