//! Tests of SQL queries: their results and their restrictions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::types::{FileKind, Ino, Name, cid};
use serde_json::{Value, json};

use super::super::checkpoint::{IsOver, QUESTION_BYTES, QueryResult, SqlError, run_query};
use super::super::{
    ContentCommit, ContentRecord, CopyRecord, CopyState, Namespace, PinState, VerifyMethod,
};
use super::{at, name, node, on_both_engines, tree_over};

fn deadline_after(time: Duration) -> IsOver {
    let until = Instant::now() + time;
    Arc::new(move || Instant::now() >= until)
}

fn query(tree: &Namespace, sql: &str) -> Result<QueryResult, SqlError> {
    run_query(tree, sql, 100, &deadline_after(Duration::from_mins(1)))
}

fn rows(tree: &Namespace, sql: &str) -> Value {
    query(tree, sql).unwrap_or_else(|error| panic!("{sql}: {error}")).rows.into()
}

/// Creates `d/e/file` and `d/copy`, which share content with two replicas, and an empty `d/\xff`.
fn sample(tree: &Namespace) {
    let create = |parent, name: Name, kind| tree.create(parent, &name, &node(kind)).unwrap().ino;
    let d = create(Ino::ROOT, name("d"), FileKind::Directory);
    let e = create(d, name("e"), FileKind::Directory);
    create(d, Name::new(b"\xff").unwrap(), FileKind::File);
    let copy = |backend: &str| CopyRecord {
        backend: backend.parse().unwrap(),
        state: CopyState::Verified,
        at: at(5),
        method: VerifyMethod::ReadBack,
    };

    for (parent, text) in [(e, "file"), (d, "copy")] {
        let ino = create(parent, name(text), FileKind::File);
        tree.set_xattr(ino, b"user.x", b"v\0", (false, false), at(2)).unwrap();
        let record = ContentRecord {
            size: 5,
            tsize: 5,
            blocks: 1,
            refs: 0,
            profile: String::new(),
            min: 1,
            target: 2,
            max: 3,
            pin: PinState::AtTarget,
            copies: vec![copy("b1"), copy("b2")],
            holes: 0,
            policies: Vec::new(),
            created_s: 0,
            accessed_s: 0,
            ignored_refs: 0,
        };

        let commit = ContentCommit {
            shared: false,
            ino,
            version: 0,
            root: Some(cid::of_raw(b"plain")),
            record,
            enqueue: false,
            size: 5,
            mtime: at(86_400),
        };
        tree.commit_contents(&[commit]).unwrap();
    }
}

#[test]
fn queries_return_namespace_rows() {
    on_both_engines(|tree| {
        sample(tree);

        let root = cid::of_raw(b"plain").to_string();
        let files = rows(tree, "SELECT path, size, modified, cid FROM files ORDER BY path");
        let day = "1970-01-02 00:00:00";
        assert_eq!(files[0], json!(["d/\\xff", 0, "1970-01-01 00:00:01", null]));
        assert_eq!(files[1], json!(["d/copy", 5, day, root]));
        assert_eq!(files[2], json!(["d/e/file", 5, day, root]));
        assert_eq!(rows(tree, "SELECT count(*) FROM paths"), json!([[5]]));
        assert_eq!(rows(tree, "SELECT count(*), refs FROM contents"), json!([[1, 2]]));
        assert_eq!(rows(tree, "SELECT count(*) FROM copies"), json!([[2]]));

        let joined = "SELECT f.path, group_concat(c.backend) FROM files f JOIN copies c USING (cid) \
                      WHERE f.path LIKE '%file' GROUP BY 1";
        assert_eq!(rows(tree, joined), json!([["d/e/file", "b1,b2"]]));
        assert_eq!(
            rows(tree, "SELECT DISTINCT name, value FROM xattrs"),
            json!([["user.x", "v\0"]])
        );
        assert_eq!(rows(tree, "SELECT 1.5, NULL, x'ff'"), json!([[1.5, null, "\\xff"]]));

        let limited =
            run_query(tree, "SELECT ino FROM inodes", 2, &deadline_after(Duration::from_mins(1)));
        let limited = limited.unwrap();
        assert_eq!(
            (limited.rows.len(), limited.more, limited.columns),
            (2, true, vec!["ino".to_owned()])
        );
    });
}

#[test]
fn invalid_and_writing_queries_are_rejected() {
    let tree = tree_over(std::sync::Arc::new(super::super::MemoryEngine::default()));
    sample(&tree);
    let before = rows(&tree, "SELECT * FROM inodes");
    for (sql, expected) in [
        ("DELETE FROM inodes", "not authorized"),
        ("UPDATE inodes SET size = 0", "not authorized"),
        ("DROP TABLE inodes", "not authorized"),
        ("CREATE TABLE t(a)", "not authorized"),
        ("ATTACH '/tmp/x' AS x", "not authorized"),
        ("PRAGMA temp_store = MEMORY", "not authorized"),
        ("VACUUM INTO '/tmp/x'", "only SELECT statements are allowed"),
        ("SELECT load_extension('x')", "not authorized"),
        ("SELECT 1; SELECT 2", "one statement"),
        ("SELECT", "incomplete"),
        ("", "empty"),
        ("SELECT nam FROM dentries", "no such column: nam"),
        ("SELECT * FROM files WHERE size > ?", "parameters"),
        ("SELECT * FROM events", "no such table"),
        ("SELECT randomblob(1000000000)", "too big"),
    ] {
        match query(&tree, sql) {
            Err(SqlError::Question(text)) => assert!(text.contains(expected), "{sql}: {text}"),
            other => panic!("{sql}: {other:?}"),
        }
    }

    assert!(matches!(
        query(&tree, &" ".repeat(QUESTION_BYTES as usize + 1)),
        Err(SqlError::Question(_))
    ));
    assert_eq!(rows(&tree, "SELECT * FROM inodes"), before);
}

#[test]
fn endless_query_times_out() {
    let tree = tree_over(std::sync::Arc::new(super::super::MemoryEngine::default()));
    let endless =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";
    let result = run_query(&tree, endless, 1, &deadline_after(Duration::from_millis(50)));
    assert!(matches!(result, Err(SqlError::TooLong)), "{result:?}");
}
