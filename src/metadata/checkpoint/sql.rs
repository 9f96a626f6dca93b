//! Read-only SQL queries over the current rows of the checkpoint tables.
//!
//! A query is compiled twice. The first pass, against empty tables, determines which columns it
//! reads. Those columns are then filled from one snapshot and the query runs. Each query gets its
//! own temporary database, so it cannot modify the volume and leaves nothing behind.
//!
//! Copying whole tables takes about one second per million rows. `SQLite` virtual tables would
//! avoid the copy, but they have no indexes, so a join would rescan one table for each row of the
//! other.
//!
//! The limits follow <https://www.sqlite.org/security.html>.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, ErrorCode, ToSql};
use serde_json::Value;

use super::tables::{Cell, Kind, Table, each_row};
use crate::metadata::error::MetadataError;
use crate::metadata::open::Namespace;

/// Maximum length of a query, in bytes.
pub const QUESTION_BYTES: i32 = 64 << 10;
/// Approximate limit on the text in a result, in bytes. Further rows are omitted.
const MAX_RESULT_BYTES: usize = 8 << 20;
/// Maximum size of one value or row, in bytes.
const MAX_VALUE_BYTES: i32 = 4 << 20;
/// Page cache size in KiB. The rest of the database spills to a file.
const CACHE_KIB: i32 = 64 << 10;
/// Maximum database size in 4 KiB pages (4 GiB).
const MAX_PAGES: u32 = 1 << 20;
/// Virtual machine steps, or rows copied, between cancellation checks.
const STEPS_PER_CANCEL_CHECK: i32 = 10_000;

/// The queryable tables. Events are excluded, because most are stored in separate files.
const TABLES: [Table; 5] =
    [Table::Inodes, Table::Dentries, Table::Xattrs, Table::Contents, Table::Copies];

/// Convenience views for common queries. An inode without a path is not linked in any directory.
const VIEWS: &str = "
CREATE VIEW paths(path, ino, kind) AS
WITH RECURSIVE walk(path, ino, kind) AS (
    SELECT name_text, ino, kind FROM dentries WHERE parent = 1
    UNION ALL
    SELECT walk.path || '/' || dentries.name_text, dentries.ino, dentries.kind
    FROM walk JOIN dentries ON dentries.parent = walk.ino WHERE walk.kind = 'directory'
)
SELECT path, ino, kind FROM walk;
CREATE VIEW files(path, size, modified, cid, mode, uid, gid, ino) AS
SELECT path, size, datetime(mtime_s, 'unixepoch'), content, mode, uid, gid, inodes.ino
FROM paths JOIN inodes ON inodes.ino = paths.ino WHERE paths.kind = 'file';
";

/// Cancellation check. Called frequently; returns true once the result is no longer needed.
pub type IsOver = Arc<dyn Fn() -> bool + Send + Sync>;

/// The result of a query.
#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    /// Column names.
    pub columns: Vec<String>,
    /// Rows of numbers, strings and nulls. Blobs are returned as strings, escaped if they are not
    /// UTF-8.
    pub rows: Vec<Vec<Value>>,
    /// Whether the result was truncated.
    pub more: bool,
}

/// An error from running a query.
#[derive(Debug, thiserror::Error)]
pub enum SqlError {
    /// The query is invalid or not read-only.
    #[error("{0}")]
    Question(String),
    /// The query timed out.
    #[error("the query timed out; use fewer tables, or query a checkpoint's Parquet files")]
    TooLong,
    /// The rows could not be read.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The temporary database failed.
    #[error("the temporary database failed: {0}")]
    Database(#[source] rusqlite::Error),
}

impl From<rusqlite::Error> for SqlError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::OperationInterrupted) => Self::TooLong,
            Some(
                ErrorCode::DiskFull
                | ErrorCode::SystemIoFailure
                | ErrorCode::CannotOpen
                | ErrorCode::OutOfMemory,
            ) => Self::Database(error),
            // Use the bare message, without the query text appended.
            _ => Self::Question(match &error {
                rusqlite::Error::MultipleStatement => {
                    "only one statement is allowed per query".into()
                }
                rusqlite::Error::SqlInputError { msg, .. } => msg.clone(),
                rusqlite::Error::SqliteFailure(_, Some(text)) => text.clone(),
                other => other.to_string(),
            }),
        }
    }
}

/// Column indexes by table name.
type Columns = BTreeMap<&'static str, BTreeSet<usize>>;

/// Authorizes read operations only.
fn authorize_read_only(context: &AuthContext<'_>) -> Authorization {
    match context.action {
        AuthAction::Select | AuthAction::Read { .. } | AuthAction::Recursive => {
            Authorization::Allow
        }
        AuthAction::Function { function_name } if function_name != "load_extension" => {
            Authorization::Allow
        }
        _ => Authorization::Deny,
    }
}

impl ToSql for Cell<'_> {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(match self {
            // SQL integers are signed 64-bit, so larger values wrap to negative.
            Self::U64(n) => ValueRef::Integer(n.cast_signed()),
            Self::U32(n) => ValueRef::Integer(i64::from(*n)),
            Self::I64(n) => ValueRef::Integer(*n),
            Self::Bool(is) => ValueRef::Integer(i64::from(*is)),
            Self::Text(text) => ValueRef::Text(text.as_bytes()),
            Self::Bytes(bytes) => ValueRef::Blob(bytes),
            Self::Null => ValueRef::Null,
        }))
    }
}

fn database(is_over: &IsOver) -> Result<Connection, SqlError> {
    // An empty path opens a temporary file that is deleted when the connection or process ends.
    let mut database = Connection::open("").map_err(SqlError::Database)?;
    let limits = [
        (Limit::SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES),
        (Limit::SQLITE_LIMIT_SQL_LENGTH, QUESTION_BYTES),
        (Limit::SQLITE_LIMIT_COLUMN, 200),
        (Limit::SQLITE_LIMIT_EXPR_DEPTH, 100),
        (Limit::SQLITE_LIMIT_COMPOUND_SELECT, 20),
        (Limit::SQLITE_LIMIT_VDBE_OP, 100_000),
        (Limit::SQLITE_LIMIT_FUNCTION_ARG, 16),
        (Limit::SQLITE_LIMIT_ATTACHED, 0),
        (Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, 1000),
        (Limit::SQLITE_LIMIT_VARIABLE_NUMBER, 100),
        (Limit::SQLITE_LIMIT_WORKER_THREADS, 0),
    ];
    for (limit, maximum) in limits {
        database.set_limit(limit, maximum)?;
    }
    // The database does not need to survive a crash.
    let pragmas = format!(
        "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA temp_store = FILE; \
         PRAGMA cache_size = -{CACHE_KIB}; PRAGMA max_page_count = {MAX_PAGES};"
    );
    let schema = TABLES.map(|table| {
        let columns: Vec<String> = table
            .columns()
            .iter()
            .map(|(name, kind)| {
                let kind = match kind {
                    Kind::Text => "TEXT",
                    Kind::Bytes => "BLOB",
                    Kind::U64 | Kind::U32 | Kind::I64 | Kind::Bool => "INTEGER",
                };
                format!("{name} {kind}")
            })
            .collect();
        format!("CREATE TABLE {}({});", table.name(), columns.join(", "))
    });
    database.execute_batch(&(pragmas + &schema.concat() + VIEWS)).map_err(SqlError::Database)?;
    let is_over = Arc::clone(is_over);
    database.progress_handler(STEPS_PER_CANCEL_CHECK, Some(move || is_over()))?;
    Ok(database)
}

/// Returns the columns that `query` reads.
fn columns_of(database: &mut Connection, query: &str) -> Result<Columns, SqlError> {
    let found: Arc<Mutex<Columns>> = Arc::default();
    let read = Arc::clone(&found);
    let note = move |context: AuthContext<'_>| {
        if let AuthAction::Read { table_name, column_name } = context.action
            && let Some(table) = Table::from_name(table_name)
        {
            let names = table.columns();
            // Any column is sufficient for counting rows.
            let column = names.iter().position(|(name, _)| *name == column_name).unwrap_or(0);
            read.lock().entry(table.name()).or_default().insert(column);
        }
        authorize_read_only(&context)
    };
    database.authorizer(Some(note))?;
    let statement = database.prepare(query)?;
    if statement.column_count() == 0 {
        return Err(SqlError::Question("only SELECT statements are allowed".into()));
    }
    if statement.parameter_count() > 0 {
        return Err(SqlError::Question(
            "query parameters are not supported; use literal values".into(),
        ));
    }
    drop(statement);
    database.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
    let mut columns = std::mem::take(&mut *found.lock());
    // The authorizer does not report the columns that USING and NATURAL joins compare.
    let is_hidden = query
        .split(|c: char| !c.is_ascii_alphabetic())
        .any(|word| ["using", "natural"].iter().any(|hides| word.eq_ignore_ascii_case(hides)));
    if is_hidden {
        for (table, columns) in &mut columns {
            let all = Table::from_name(table).map_or(0, |table| table.columns().len());
            columns.extend(0..all);
        }
    }
    Ok(columns)
}

fn fill(
    database: &Connection,
    namespace: &Namespace,
    wanted: &Columns,
    is_over: &IsOver,
) -> Result<(), SqlError> {
    let mut inserts = BTreeMap::new();
    for (table, columns) in wanted {
        let names = Table::from_name(table).map(Table::columns).unwrap_or_default();
        let names: Vec<&str> = columns.iter().map(|at| names[*at].0).collect();
        let marks = vec!["?"; names.len()].join(", ");
        let insert = format!("INSERT INTO {table}({}) VALUES ({marks})", names.join(", "));
        inserts.insert(*table, (columns, database.prepare(&insert)?));
    }
    let mut put = |table: Table, row: &[Cell<'_>]| -> Result<(), SqlError> {
        let Some((columns, insert)) = inserts.get_mut(table.name()) else { return Ok(()) };
        let cells = columns.iter().map(|at| row.get(*at).unwrap_or(&Cell::Null));
        insert.execute(rusqlite::params_from_iter(cells))?;
        Ok(())
    };
    let tables: Vec<Table> = wanted.keys().filter_map(|name| Table::from_name(name)).collect();
    database.execute_batch("BEGIN")?;
    let mut count = 0;
    let mut outcome = Ok(());
    namespace.each_row(&tables, &mut |change| {
        each_row(&change, &mut |table, _, row| {
            if outcome.is_ok() {
                outcome = put(table, row);
            }
        });
        count += 1;
        if outcome.is_ok() && count % STEPS_PER_CANCEL_CHECK == 0 && is_over() {
            outcome = Err(SqlError::TooLong);
        }
        if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    outcome?;
    database.execute_batch("COMMIT")?;
    // Each step of a recursive walk looks up one directory's entries.
    let parent = wanted.get("dentries").is_some_and(|columns| columns.contains(&0));
    if parent {
        database.execute_batch("CREATE INDEX names ON dentries(parent)")?;
    }
    Ok(())
}

fn value(cell: ValueRef<'_>) -> Value {
    match cell {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(n) => n.into(),
        ValueRef::Real(n) => n.into(),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) => text.into(),
            Err(_) => bytes.escape_ascii().to_string().into(),
        },
    }
}

/// Runs one `SELECT` and returns at most `limit` rows. Aborts when `is_over` returns true.
///
/// # Errors
/// Fails with [`SqlError`].
pub fn answer(
    namespace: &Namespace,
    query: &str,
    limit: usize,
    is_over: &IsOver,
) -> Result<Answer, SqlError> {
    let mut database = database(is_over)?;
    let wanted = columns_of(&mut database, query)?;
    fill(&database, namespace, &wanted, is_over)?;
    database.authorizer(Some(|context: AuthContext<'_>| authorize_read_only(&context)))?;
    let mut statement = database.prepare(query)?;
    let columns: Vec<String> = statement.column_names().map(str::to_owned).collect();
    let mut answer = Answer { columns, rows: Vec::new(), more: false };
    let mut found = statement.query([])?;
    let mut bytes = 0;
    while let Some(row) = found.next()? {
        if answer.rows.len() == limit || bytes >= MAX_RESULT_BYTES {
            answer.more = true;
            break;
        }
        let mut cells = Vec::with_capacity(answer.columns.len());
        for at in 0..answer.columns.len() {
            let cell = value(row.get_ref(at)?);
            bytes += 8 + cell.as_str().map_or(0, str::len);
            cells.push(cell);
        }
        answer.rows.push(cells);
    }
    Ok(answer)
}
