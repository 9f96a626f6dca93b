//! `cairn query`: runs a read-only SQL query over the volume's metadata.

use std::path::PathBuf;

use cairnfs_base::types::error::Result;
use cairnfs_base::types::printable;
use cairnfs_volume::protocol::operations::files::Found;
use cairnfs_volume::protocol::operations::status::sql::{RunQuery, SaveQuery};
use clap::Args;
use serde_json::Value;

use super::save::TableFile;
use crate::api::{MAX_SQL_ROWS, SQL_ROWS};
use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::cli::table::Table;

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn query \"SELECT path, size FROM files ORDER BY size DESC LIMIT 10\" ~/data\n  \
        cairn query \"SELECT backend, state, count(*) FROM copies GROUP BY 1, 2\"\n  \
        cairn query \"SELECT path FROM files GROUP BY cid HAVING count(*) > 1\" --json\n  \
        cairn query \"SELECT * FROM files JOIN copies USING (cid)\" -o copies.parquet\n\n\
        Tables: files, paths; inodes, dentries, xattrs, contents, copies as in the Parquet files \
        of\n\
        checkpoints (the manual: reference/formats). Queries use the SQLite dialect and are \
        read-only.")]
pub(in crate::cli) struct Query {
    /// A single SELECT statement.
    pub sql: String,
    #[command(flatten)]
    pub target: MountOrVolume,
    /// Maximum number of rows to return.
    #[arg(long, value_name = "N", default_value_t = SQL_ROWS, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_SQL_ROWS)))]
    pub limit: u32,
    /// Write every row to this file: CSV if its name ends in `.csv`, and else Parquet; `-` for CSV on
    /// standard output.
    #[arg(short, long, value_name = "FILE", conflicts_with = "limit")]
    pub output: Option<PathBuf>,
}

/// Query timeout. It bounds how long other queries wait, even if the client has disconnected.
const TIMEOUT_S: u32 = 300;

pub(in crate::cli) fn query(request: Query, output: &Output) -> Result<()> {
    let target = Target::of_volume_or_path(request.target.mountpoint, request.target.volume)?;
    if let Some(path) = &request.output {
        let sql = request.sql;
        let save = |fd, format| target.call(&SaveQuery { sql, fd, format }, output);
        return TableFile::open(path)?.save(output, save);
    }

    let query = RunQuery { sql: request.sql, limit: request.limit, seconds: TIMEOUT_S };
    let result = target.call(&query, output)?;
    output.lines(&result, &table(&result));
    if result.rows.is_empty() {
        output.note("the query returned no rows");
    }
    if result.more {
        output.note(
            "more rows are available; raise --limit, narrow the query, or write all with -o FILE",
        );
    }
    Ok(())
}

/// Formats a query result as a table with a header row and right-aligned numbers.
fn table(result: &Found) -> Vec<String> {
    let format_cell = |cell: &Value| match cell {
        Value::String(text) => printable(text),
        Value::Null => String::new(),
        other => other.to_string(),
    };
    let rows = &result.rows;
    let is_numeric_column = |column: &usize| {
        rows.iter().any(|row| row[*column].is_number())
            && rows.iter().all(|row| row[*column].is_number() || row[*column].is_null())
    };

    let numeric_columns: Vec<usize> = (0..result.columns.len()).filter(is_numeric_column).collect();
    let header: Vec<String> = result.columns.iter().map(|name| printable(name)).collect();
    let header: Vec<&str> = header.iter().map(String::as_str).collect();
    let mut table = Table::new(&header).right_align(&numeric_columns);
    for row in rows {
        table.row(row.iter().map(format_cell).collect());
    }
    table.lines()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn table_right_aligns_numbers() {
        let parse = |value| serde_json::from_value::<Found>(value).unwrap();
        let found = parse(json!({
            "columns": ["path", "size", "cid"], "more": false,
            "rows": [["a", 12345, null], ["long\u{7}name", 1, "bafk"]],
        }));
        assert_eq!(
            table(&found),
            ["path            size  cid", "a              12345", "long\\u{7}name      1  bafk"]
        );
        assert_eq!(table(&parse(json!({ "columns": ["n"], "rows": [], "more": false }))), ["n"]);
    }
}
