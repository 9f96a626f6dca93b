//! Checks that the released commands, flags, defaults, exit codes, keys, routes and metrics remain.
//!
//! `interface.tsv` has one row for each, recorded from the released binary. Additions are allowed.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use cairnfs::backends::BackendSpec;
use reqwest::Method;
use serde_json::Value;

use super::{FIXTURES, unpack};
use crate::support::{HttpMount, Run, World, run, wait_until};

/// Returns the third column of the rows of one kind, grouped by the second column.
fn released(kind: &str) -> BTreeMap<String, Vec<String>> {
    let mut rows = BTreeMap::<_, Vec<_>>::new();
    for line in fs::read_to_string(format!("{FIXTURES}/interface.tsv")).unwrap().lines() {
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
        defaults.iter().for_each(|default| assert!(help.contains(default), "{verb} {default}"));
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
        keys[0].split(' ').for_each(|key| assert!(is_known(key), "{url}{key}"));
    }
}

#[test]
fn config_keys_keep_their_defaults() {
    let world = World::new();
    cairn(&world, "init").ok();
    fs::write(world.path("volume/cairn.toml"), "").unwrap();
    let rows = cairn(&world, "--json config show").ok().json();
    for (key, default) in released("config") {
        let row = rows.as_array().unwrap().iter().find(|row| row["key"] == key);
        let default: Value = serde_json::from_str(&default[0]).unwrap();
        assert_eq!(row.map(|row| &row["value"]), Some(&default), "{key}");
    }
}

#[test]
fn json_keys_exit_codes_routes_and_metrics_remain() {
    let Some(world) = World::mountable("release::interface") else { return };
    let site = HttpMount::new(&unpack(&world, "unmounted"));
    for (command, paths) in released("json") {
        // Some keys appear once a backend has been probed.
        wait_until(&format!("`{command}` has its keys"), || {
            let value = cairn(&world, &format!("--json {command}")).ok().json();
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
        assert_eq!(ran.code.to_string(), code[0], "{ran:?}");
    }

    let document = site.by(&site.viewer, Method::GET, "/api/openapi.json", "").json();
    for (method, paths) in released("route") {
        for path in paths {
            assert!(document["paths"][&path][&method].is_object(), "{method} {path}");
        }
    }

    let metrics = cairn(&world, "stats").ok().stdout;
    for name in released("metric").keys() {
        assert!(metrics.contains(&format!("# TYPE {name} ")), "{name}");
    }
}
