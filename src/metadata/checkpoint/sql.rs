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

mod save;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, ErrorCode, ToSql};
use serde_json::Value;

use super::change::Change;
use super::tables::{Cell, Column, Kind, Table, visit_encoded_rows};
use crate::error::MetadataError;
use crate::open::Namespace;
use crate::records::CopyRecord;
use crate::tabular::value_text;

/// Maximum length of a query, in bytes.
pub const QUESTION_BYTES: i32 = 64 << 10;
/// Approximate limit on the text in a result, in bytes. Further rows are omitted.
const MAX_RESULT_BYTES: usize = 8 << 20;
/// What each value counts toward [`MAX_RESULT_BYTES`], apart from its text.
const CELL_OVERHEAD_BYTES: usize = 8;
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

/// A convenience table for common queries, computed from the other tables.
///
/// It starts as a view, and becomes a real table once the rows are copied. The planner cannot
/// estimate the size of a recursive view, and would scan it once for each row of another table.
struct DerivedTable {
    name: &'static str,
    /// The query that computes the rows.
    select: &'static str,
    /// The columns that get an index if the query may use them.
    indexed: &'static [&'static str],
}

/// The derived tables. An inode that is missing from `paths` is not linked in any directory.
const DERIVED_TABLES: [DerivedTable; 2] = [
    DerivedTable {
        name: "paths",
        select: "
            WITH RECURSIVE walk(path, ino, kind) AS (
                SELECT name_text, ino, kind FROM dentries WHERE parent = 1
                UNION ALL
                SELECT walk.path || '/' || dentries.name_text, dentries.ino, dentries.kind
                FROM walk CROSS JOIN dentries ON dentries.parent = walk.ino
                WHERE walk.kind = 'directory'
            )
            SELECT path, ino, kind FROM walk",
        indexed: &["ino"],
    },
    DerivedTable {
        name: "files",
        select: "
            SELECT path, size, datetime(mtime_s, 'unixepoch') AS modified, content AS cid, mode, uid,
                   gid, inodes.ino AS ino
            FROM paths CROSS JOIN inodes ON inodes.ino = paths.ino WHERE paths.kind = 'file'",
        indexed: &["ino", "cid"],
    },
];

/// The columns that get an index: those by which the tables are joined, and `state`. With an index
/// on `state`, a search for the few bad copies need not look up the copies of every file.
const INDEXED_COLUMNS: [&str; 5] = ["ino", "parent", "cid", "content", "state"];
/// The indexed columns that are needed to build the derived tables.
const DERIVED_TABLE_KEYS: [(Table, &str); 2] =
    [(Table::Dentries, "parent"), (Table::Inodes, "ino")];
/// The position of `state` in a row of `copies`.
const STATE_COLUMN: usize = 2;

/// A callback that returns the text of a replica's `state` column, which may differ from its
/// recorded state.
pub type StateOf<'s> = &'s dyn Fn(&CopyRecord) -> &'static str;

/// Cancellation check. Called frequently; returns true once the result is no longer needed.
pub type IsOver = Arc<dyn Fn() -> bool + Send + Sync>;

/// The result of a query.
#[derive(Debug, Clone, PartialEq)]
pub struct QueryResult {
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
    /// The query is invalid, is not read-only, or has too large a result.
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

/// The positions of selected columns in [`Table::columns`], by table name.
type ColumnsByTable = BTreeMap<&'static str, BTreeSet<usize>>;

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
            Self::Bool(flag) => ValueRef::Integer(i64::from(*flag)),
            Self::Text(text) => ValueRef::Text(text.as_bytes()),
            Self::Bytes(bytes) => ValueRef::Blob(bytes),
            Self::Null => ValueRef::Null,
        }))
    }
}

fn create_table_statement(table: Table) -> String {
    let mut definitions = Vec::new();
    for Column { name, kind } in table.columns() {
        let kind = match kind {
            Kind::Text => "TEXT",
            Kind::Bytes => "BLOB",
            Kind::U64 | Kind::U32 | Kind::I64 | Kind::Bool => "INTEGER",
        };
        definitions.push(format!("{name} {kind}"));
    }
    format!("CREATE TABLE {}({});", table.name(), definitions.join(", "))
}

/// Creates a temporary database with empty tables, and with the limits for one query.
fn create_database(is_cancelled: &IsOver) -> Result<Connection, SqlError> {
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

    let schema = TABLES.map(create_table_statement);

    let views = DERIVED_TABLES.map(|view| format!("CREATE VIEW {} AS {};", view.name, view.select));
    database
        .execute_batch(&(pragmas + &schema.concat() + &views.concat()))
        .map_err(SqlError::Database)?;

    let is_cancelled = Arc::clone(is_cancelled);
    database.progress_handler(STEPS_PER_CANCEL_CHECK, Some(move || is_cancelled()))?;
    Ok(database)
}

/// Returns whether `name` occurs in `query` as a word. It may also be in a string or an alias.
fn mentions(query: &str, name: &str) -> bool {
    let mut words = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.any(|word| word.eq_ignore_ascii_case(name))
}

/// Returns the columns that `query` reads.
fn columns_read_by(database: &mut Connection, query: &str) -> Result<ColumnsByTable, SqlError> {
    let found: Arc<Mutex<ColumnsByTable>> = Arc::default();
    let recorder = Arc::clone(&found);
    // While it compiles a statement, SQLite asks the authorizer about each column that it reads.
    let record_and_authorize = move |context: AuthContext<'_>| {
        if let AuthAction::Read { table_name, column_name } = context.action
            && let Some(table) = Table::from_name(&table_name.to_ascii_lowercase())
        {
            let position = table.columns().iter().position(|column| column.name == column_name);
            // Any column is sufficient for counting rows.
            recorder.lock().entry(table.name()).or_default().insert(position.unwrap_or(0));
        }
        authorize_read_only(&context)
    };

    database.authorizer(Some(record_and_authorize))?;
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

    add_join_columns(&mut columns, query);
    Ok(columns)
}

/// Adds the columns that a `USING` or `NATURAL` join in `query` may compare. The authorizer reports
/// neither those columns, nor a table of which nothing else is read.
fn add_join_columns(columns: &mut ColumnsByTable, query: &str) {
    let is_natural = mentions(query, "natural");
    if !is_natural && !mentions(query, "using") {
        return;
    }

    for table in TABLES.into_iter().filter(|table| mentions(query, table.name())) {
        let indexes = columns.entry(table.name()).or_default();
        for (index, column) in table.columns().iter().enumerate() {
            if index == 0 || is_natural || mentions(query, column.name) {
                indexes.insert(index);
            }
        }
    }
}

/// Copies the `wanted` columns into `database`, from one snapshot of the metadata.
fn copy_columns(
    database: &Connection,
    namespace: &Namespace,
    wanted: &ColumnsByTable,
    state_of: StateOf<'_>,
    is_cancelled: &IsOver,
) -> Result<(), SqlError> {
    let mut inserts = BTreeMap::new();
    for (table, columns) in wanted {
        let schema = Table::from_name(table).map(Table::columns).unwrap_or_default();
        let names: Vec<&str> = columns.iter().map(|index| schema[*index].name).collect();
        let placeholders = vec!["?"; names.len()].join(", ");
        let insert = format!("INSERT INTO {table}({}) VALUES ({placeholders})", names.join(", "));
        inserts.insert(*table, (columns, database.prepare(&insert)?));
    }

    let mut insert_row = |table: Table, row: &[Cell<'_>]| -> Result<(), SqlError> {
        let Some((columns, insert)) = inserts.get_mut(table.name()) else { return Ok(()) };
        let cells = columns.iter().map(|index| row.get(*index).unwrap_or(&Cell::Null));
        insert.execute(rusqlite::params_from_iter(cells))?;
        Ok(())
    };
    let tables: Vec<Table> = wanted.keys().filter_map(|name| Table::from_name(name)).collect();
    database.execute_batch("BEGIN")?;

    let mut count = 0;
    let mut outcome = Ok(());
    namespace.each_row(&tables, &mut |change| {
        outcome = insert_change(&change, state_of, &mut insert_row);
        count += 1;
        if outcome.is_ok() && count % STEPS_PER_CANCEL_CHECK == 0 && is_cancelled() {
            outcome = Err(SqlError::TooLong);
        }
        if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;

    outcome?;
    Ok(database.execute_batch("COMMIT")?)
}

/// Passes the rows of `change` to `insert`, until it fails. In the rows of `copies`, the recorded
/// state is replaced by the one that `state_of` returns.
fn insert_change(
    change: &Change,
    state_of: StateOf<'_>,
    insert: &mut impl FnMut(Table, &[Cell<'_>]) -> Result<(), SqlError>,
) -> Result<(), SqlError> {
    let mut copies = match change {
        Change::Content(_, Some(record)) => record.copies.iter(),
        _ => [].iter(),
    };

    let mut outcome = Ok(());
    visit_encoded_rows(change, &mut |table, _, row| {
        if outcome.is_err() {
            return;
        }

        // The rows of `copies` come in the order of the record's replicas.
        let copy = if table == Table::Copies { copies.next() } else { None };
        outcome = match copy {
            Some(copy) => {
                let mut row = row.to_vec();
                row[STATE_COLUMN] = Cell::Text(state_of(copy).into());
                insert(table, &row)
            }
            None => insert(table, row),
        };
    });
    outcome
}

fn create_index(database: &Connection, table: &str, column: &str) -> Result<(), SqlError> {
    Ok(database.execute_batch(&format!("CREATE INDEX {table}_{column} ON {table}({column})"))?)
}

/// Indexes the keys that were copied, and turns the views that `query` uses into tables.
fn prepare_joins(
    database: &Connection,
    wanted: &ColumnsByTable,
    query: &str,
) -> Result<(), SqlError> {
    for table in TABLES {
        let Some(copied) = wanted.get(table.name()) else { continue };
        let is_named = mentions(query, table.name());
        for index in copied {
            let column = table.columns()[*index].name;
            let is_joined = is_named && INDEXED_COLUMNS.contains(&column);
            if is_joined || DERIVED_TABLE_KEYS.contains(&(table, column)) {
                create_index(database, table.name(), column)?;
            }
        }
    }

    for DerivedTable { name, select, indexed } in &DERIVED_TABLES {
        if !mentions(query, name) {
            continue;
        }
        database.execute_batch(&format!("DROP VIEW {name}; CREATE TABLE {name} AS {select}"))?;
        for column in *indexed {
            if mentions(query, column) || mentions(query, "natural") {
                create_index(database, name, column)?;
            }
        }
    }

    // Without statistics, the planner may prefer a temporary index on a column with few values.
    Ok(database.execute_batch("PRAGMA analysis_limit = 1000; ANALYZE")?)
}

fn json_value(cell: ValueRef<'_>) -> Value {
    match cell {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(n) => n.into(),
        ValueRef::Real(n) => n.into(),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => value_text(bytes).into(),
    }
}

/// Runs one `SELECT` and returns at most `limit` rows. Aborts when `is_cancelled` returns true.
///
/// # Errors
/// Fails with [`SqlError`].
pub fn run_query(
    namespace: &Namespace,
    query: &str,
    limit: usize,
    is_cancelled: &IsOver,
) -> Result<QueryResult, SqlError> {
    let recorded = |copy: &CopyRecord| copy.state.as_str();
    LoadedQuery::new(namespace, query, &recorded, is_cancelled)?.run(limit)
}

/// A query, with a copy of the rows that it reads.
pub struct LoadedQuery<'q> {
    database: Connection,
    query: &'q str,
}

impl<'q> LoadedQuery<'q> {
    /// Checks `query`, and copies the columns that it reads into a temporary database.
    pub fn new(
        namespace: &Namespace,
        query: &'q str,
        state_of: StateOf<'_>,
        is_cancelled: &IsOver,
    ) -> Result<Self, SqlError> {
        let mut database = create_database(is_cancelled)?;
        let wanted = columns_read_by(&mut database, query)?;
        copy_columns(&database, namespace, &wanted, state_of, is_cancelled)?;
        prepare_joins(&database, &wanted, query)?;
        database.authorizer(Some(|context: AuthContext<'_>| authorize_read_only(&context)))?;
        Ok(Self { database, query })
    }

    /// Runs the query, and returns at most `limit` rows.
    pub fn run(&self, limit: usize) -> Result<QueryResult, SqlError> {
        let mut statement = self.database.prepare(self.query)?;
        let columns: Vec<String> = statement.column_names().map(str::to_owned).collect();
        let mut answer = QueryResult { columns, rows: Vec::new(), more: false };

        let mut rows = statement.query([])?;
        let mut bytes = 0;
        while let Some(row) = rows.next()? {
            if answer.rows.len() == limit || bytes >= MAX_RESULT_BYTES {
                answer.more = true;
                break;
            }

            let mut cells = Vec::with_capacity(answer.columns.len());
            for index in 0..answer.columns.len() {
                let cell = json_value(row.get_ref(index)?);
                bytes += CELL_OVERHEAD_BYTES + cell.as_str().map_or(0, str::len);
                cells.push(cell);
            }
            answer.rows.push(cells);
        }

        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_column_is_the_state() {
        assert_eq!(Table::Copies.columns()[STATE_COLUMN].name, "state");
    }

    /// Returns the steps of the virtual machine that a query takes on a volume of `files` files.
    fn steps(query: &str, files: u32) -> i32 {
        let mut database = create_database(&(Arc::new(|| false) as IsOver)).unwrap();
        let wanted = columns_read_by(&mut database, query).unwrap();
        let numbers = format!(
            "WITH RECURSIVE n(i) AS (VALUES (2) UNION ALL SELECT i + 1 FROM n WHERE i <= {files})"
        );
        let rows = [
            "dentries(parent, name_text, ino, kind) SELECT 1, i, i, 'file' FROM n",
            "inodes(ino, content, size) SELECT i, i, i FROM n",
            "contents(cid, target) SELECT i, 3 FROM n",
            "copies(cid, backend, state) SELECT i, 'b', 'verified' FROM n",
            "copies(cid, backend, state) SELECT i, 'c', 'verified' FROM n",
        ];
        for insert in rows {
            database.execute_batch(&format!("{numbers} INSERT INTO {insert}")).unwrap();
        }
        prepare_joins(&database, &wanted, query).unwrap();

        let mut statement = database.prepare(query).unwrap();
        let count = statement.query([]).unwrap().mapped(|_| Ok(())).count();
        assert!(count > 0, "{query}");
        statement.get_status(rusqlite::StatementStatus::VmStep)
    }

    #[test]
    fn joins_take_linear_work() {
        for query in [
            "SELECT path FROM files JOIN copies USING (cid) WHERE state = 'verified'",
            "SELECT path FROM copies JOIN files USING (cid) WHERE backend = 'b' AND size > 0",
            "SELECT path FROM paths JOIN inodes USING (ino) JOIN contents ON cid = content",
            "SELECT path FROM files f WHERE NOT EXISTS
                 (SELECT 1 FROM copies c WHERE c.cid = f.cid AND state = 'verified' AND backend = 'x')",
            "SELECT a.path FROM files a JOIN files b USING (cid)",
        ] {
            let [small, large] = [200, 2000].map(|files| steps(query, files));
            assert!(large <= 12 * small, "{small} and {large} steps for {query}");
        }
    }
}
