//! `cairn.toml` as people type it and editors save it: the right value, or an error with the line.

use super::load::Settings;
use super::sections::Config;
use super::template::TEMPLATE;

const SAMPLE: &str = "\
[replication]
grace_s = 1800 # Zürich
automatic = false

[capacity]
alarm_bytes = \"1536GiB\"

[[backends]]
id = \"b\"
url = \"file:///mnt/b?domain=b\"
";

fn load_with(bytes: &[u8], variable: &str, value: &str) -> Result<Settings, String> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(Config::path(dir.path()), bytes).unwrap();

    let environment = |name: &str| (name == variable).then(|| value.to_owned());
    let loaded = Config::load_settings(dir.path(), &environment);
    loaded.map(|loaded| loaded.settings).map_err(|error| error.to_string())
}

fn load(text: &str) -> Result<Settings, String> {
    load_with(text.as_bytes(), "", "")
}

fn set(dir: &std::path::Path, values: &[(&str, &str)]) -> Result<Config, String> {
    let values = values.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned()));
    Config::set(dir, &values.collect()).map(|(config, _)| config).map_err(|e| e.to_string())
}

#[test]
fn every_encoding_is_read_and_edited() {
    let windows = format!("\u{feff}{}", SAMPLE.replace('\n', "\r\n"));
    let variants: [Vec<u8>; 7] = [
        windows.clone().into(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        SAMPLE.replace('\n', "\r").into(),
        SAMPLE.replace('\n', " \t\n\n\t").into(),
        SAMPLE.replace('"', "'").into(),
        SAMPLE.trim_end().into(),
    ];

    let mut expected = load(SAMPLE).unwrap().config;
    expected.mount.threads = 9;
    for bytes in variants {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(Config::path(dir.path()), &bytes).unwrap();

        set(dir.path(), &[("mount.threads", "9")]).unwrap();

        assert_eq!(Config::load(dir.path()).unwrap().0, expected);
        let text = std::fs::read_to_string(Config::path(dir.path())).unwrap();
        assert!(text.contains("# Zürich") && text.contains("\r\n") == bytes.contains(&b'\r'));
    }

    let latin1 = load_with(b"[log]\n# Z\xfcrich\n", "", "").unwrap_err();
    assert!(latin1.contains("cairn.toml: line 2: the text is not UTF-8"), "{latin1}");
}

#[test]
fn typed_values_equal_their_plain_form() {
    for (key, typed, plain) in [
        ("replication.grace_s", "\"1800\"", "1800"),
        ("replication.grace_s", "\"1.5 Hours\"", "5400"),
        ("replication.grace_s", "\"86,400\"", "86400"),
        ("replication.grace_s", "60.0", "60"),
        ("replication.scrub_days", "\"2 weeks\"", "14"),
        ("replication.automatic", "\"No\"", "false"),
        ("replication.scrub_bytes_per_second", "\"0.5 MiB/s\"", "524288"),
        ("commit.interval_s", "\"1m\"", "60"),
        ("mount.poll_us", "\"1ms\"", "1000"),
        ("events.full_percent", "\"85%\"", "85"),
        ("capacity.alarm_bytes", "\"1.5tb\"", "1500000000000"),
        ("capacity.cost_ceiling", "12.50", "\"12.5\""),
        ("store.role", "\"Cache\"", "\"cache\""),
        ("http.listen", "\"localhost:7182\"", "\"127.0.0.1:7182\""),
        ("http.hosts", "\"nas, nas.lan\"", "[\"nas\", \"nas.lan\"]"),
        ("log.level", "\"WARNING\"", "\"warn\""),
    ] {
        let expected = load(&format!("{key} = {plain}")).unwrap();
        assert_ne!(expected, Settings::default());
        assert_eq!(load(&format!("{key} = {typed}")).unwrap(), expected, "{key} = {typed}");

        let variable = key.replace('.', "_").to_uppercase();
        let text = typed.trim_matches('"');
        let overridden = load_with(b"", &format!("CAIRN_{variable}"), text).unwrap();

        let dir = tempfile::tempdir().unwrap();
        std::fs::write(Config::path(dir.path()), TEMPLATE).unwrap();
        set(dir.path(), &[(&key.to_uppercase(), text)]).unwrap();
        assert_eq!(Settings::load(dir.path()).unwrap(), overridden, "{key}");

        let ceiling = |settings: &Settings| settings.config.capacity.ceiling();
        assert!(
            overridden == expected
                || key.contains("cost") && ceiling(&overridden) == ceiling(&expected)
        );
    }

    let hook = "[[hooks]]\non = \"Corrupt, backend-down\"\ncommand = [\"/x\"]\ninterval_s = \"2h\"";
    let hooks = load(hook).unwrap().config.hooks;
    assert_eq!((hooks[0].on.len(), hooks[0].interval_s), (2, 7200));
}

#[test]
fn set_writes_a_notation_that_every_version_reads() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(Config::path(dir.path()), "").unwrap();

    set(dir.path(), &[("replication.grace_s", "1h"), ("capacity.alarm_bytes", "1.5TiB")]).unwrap();

    let text = std::fs::read_to_string(Config::path(dir.path())).unwrap();
    assert!(text.contains("grace_s = 3600\n") && text.contains("= \"1536GiB\"\n"), "{text}");
}

#[test]
fn errors_name_line_key_and_cause() {
    for (text, expected) in [
        (
            "[replication]\ngrace = 1",
            "line 2: unknown key `grace` in [replication]; did you mean `grace_s`?",
        ),
        (
            "[mount]\ngrace_s = 1",
            "line 2: unknown key `grace_s` in [mount]; did you mean `replication.grace_s`?",
        ),
        ("\ngrace_s = 1", "line 2: unknown key `grace_s`; did you mean `replication.grace_s`?"),
        ("\n[Replication]", "line 2: unknown section `Replication`; did you mean `replication`?"),
        (
            "[replication]\ngrace_s = 1h",
            "line 2: grace_s: a value that is not a plain number needs quotes",
        ),
        ("[replication]\nautomatic = False", "line 2: automatic: write false"),
        ("[replication]\ngrace_s = 1\ngrace_s = 2", "line 3: grace_s: the key is set twice"),
        (
            "[replication]\ngrace_s = \"1,5h\"",
            "line 2: replication.grace_s: `1,5h` is not a duration: the comma",
        ),
        ("[replication]\ngrace_s = \"5M\"", "line 2: replication.grace_s: `5M` is ambiguous"),
        ("[replication]\ngrace_s = \"500ms\"", "not a whole number of seconds"),
        ("[capacity]\nalarm_bytes = 500.000", "line 2: capacity.alarm_bytes: `500.000` is not"),
        ("replication.collect_grace_s = 172.000", "the point is ambiguous"),
        ("[[hooks]]\ninterval_s = 3.000", "line 2: hooks.interval_s: `3.000`"),
        ("```toml\n[log]\n```", "code fence"),
        ("[replication]\ngrace_s = -1", "cannot be negative"),
        ("[replication]\n\nretry_interval_s = 0", "line 3: replication.retry_interval_s = 0"),
        ("[log]\nlevel = \"verbose\"", "line 2: log.level: `verbose` is not a log level"),
        ("[log]\nlevel = \u{201c}info\u{201d}", "line 2: level: the value has typographic quotes"),
        ("[log]\n[log]", "line 2: duplicate key; this section appears twice"),
        ("[volume]\npolicy = \"min=2,min=3\"", "line 2: volume.policy: "),
        ("[policies]\n\nold = \"min=9\"", "line 3: [policies] old: "),
        ("\n[backends]\nid = \"b\"", "line 2: start each entry with [[backends]]"),
        (
            "[[backends]]\nid = \"a\"\nurl = \"/a\"\n[[backends]]\nid = \"b\"",
            "line 4: backends.url is missing",
        ),
        ("[[backends]]\nid = \"a\"\nurl = \"a\"", "line 3: backends.url: "),
        ("[[backends]]\nid = \"a\"\ntier = \"a\"", "line 3: unknown key `tier` in [[backends]]"),
        ("[[hooks]]\ncommand = [\"/x\"]\non = [\"fire\"]", "line 3: [[hooks]]: on: "),
        (
            "[[hooks]]\non = [\"cost\"]\ncomand = [\"/x\"]",
            "line 3: [[hooks]]: unknown key `comand`",
        ),
        ("\n[[hooks]]\non = [\"cost\"]", "line 2: [[hooks]]: a hook needs"),
    ] {
        let error = load(text).unwrap_err();
        assert!(error.contains("cairn.toml: line ") && error.contains(expected), "{text}: {error}");
    }

    for value in ["soon", "0"] {
        let error = load_with(b"", "CAIRN_REPLICATION_RETRY_INTERVAL_S", value).unwrap_err();
        assert!(error.contains("variable CAIRN_REPLICATION_RETRY_INTERVAL_S"), "{error}");
    }
}
