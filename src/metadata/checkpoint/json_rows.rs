//! Rows as lines of JSON, for journal records, which are too small for Parquet.
//!
//! A line has the shape of a delta's row: `{"table":"inodes","op":"put","inodes":{...}}`. Binary
//! columns are Base64.

use std::io::Write;

use data_encoding::BASE64;
use serde_json::Value;

use super::change::Change;
use super::tables::{
    Cell, Column, Kind, Operation, Row, Table, decode_change, decode_replica, visit_encoded_rows,
};
use crate::error::MetadataError;

/// Appends the lines of one change to `out`.
pub(crate) fn encode_row(change: &Change, out: &mut Vec<u8>) -> Result<(), MetadataError> {
    let mut outcome = Ok(());
    visit_encoded_rows(change, &mut |table, operation, cells| {
        if outcome.is_ok() {
            outcome = write_line(out, table, operation, cells);
        }
    });
    Ok(outcome?)
}

fn write_line(
    out: &mut Vec<u8>,
    table: Table,
    operation: Operation,
    cells: &[Cell<'_>],
) -> std::io::Result<()> {
    let name = table.name();
    let op = operation.as_str();
    write!(out, r#"{{"table":"{name}","op":"{op}","{name}":"#)?;

    let mut separator = '{';
    for (Column { name: column, .. }, cell) in table.columns().iter().zip(cells) {
        write!(out, r#"{separator}"{column}":"#)?;
        separator = ',';
        match cell {
            Cell::U64(number) => write!(out, "{number}")?,
            Cell::U32(number) => write!(out, "{number}")?,
            Cell::I64(number) => write!(out, "{number}")?,
            Cell::Bool(flag) => write!(out, "{flag}")?,
            Cell::Text(text) => serde_json::to_writer(&mut *out, text)?,
            Cell::Bytes(bytes) => write!(out, r#""{}""#, BASE64.encode_display(bytes))?,
            Cell::Null => write!(out, "null")?,
        }
    }

    out.write_all(b"}}\n")
}

/// Decodes the output of [`encode_row`].
pub fn decode_rows(lines: &[u8]) -> Result<Vec<Change>, MetadataError> {
    let invalid =
        |reason: &str| MetadataError::Checkpoint(format!("invalid row in the journal: {reason}"));
    let mut changes = Vec::new();
    for line in serde_json::Deserializer::from_slice(lines).into_iter::<Value>() {
        let line = line.map_err(|error| invalid(&error.to_string()))?;
        let table = line["table"].as_str().and_then(Table::from_name);
        let table = table.ok_or_else(|| invalid("unknown table"))?;
        let row = parse_row(table, &line[table.name()])
            .ok_or_else(|| invalid("a column has the wrong type"))?;

        if table != Table::Copies {
            let operation = Operation::from_name(line["op"].as_str().unwrap_or_default());
            changes.push(decode_change(table, operation, row)?);
            continue;
        }

        // The replicas of a content directly follow its own row.
        let (root, copy) = decode_replica(row)?;
        match changes.last_mut() {
            Some(Change::Content(content_root, Some(record))) if *content_root == root => {
                record.copies.push(copy);
            }
            _ => return Err(invalid("a copy row has no content row")),
        }
    }

    Ok(changes)
}

/// Converts a JSON object to a row of `table`. Returns `None` if a column has the wrong type.
fn parse_row(table: Table, object: &Value) -> Option<Row<'_>> {
    table.columns().iter().map(|column| parse_cell(&object[column.name], column.kind)).collect()
}

/// Converts a JSON value to a cell of type `kind`. Returns `None` if it has another type.
fn parse_cell(value: &Value, kind: Kind) -> Option<Cell<'_>> {
    Some(match kind {
        _ if value.is_null() => Cell::Null,
        Kind::U64 => Cell::U64(value.as_u64()?),
        Kind::U32 => Cell::U32(value.as_u64()?.try_into().ok()?),
        Kind::I64 => Cell::I64(value.as_i64()?),
        Kind::Bool => Cell::Bool(value.as_bool()?),
        Kind::Text => Cell::Text(value.as_str()?.into()),
        Kind::Bytes => Cell::Bytes(BASE64.decode(value.as_str()?.as_bytes()).ok()?.into()),
    })
}
