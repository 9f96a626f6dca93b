//! Writes bases and deltas as Parquet files.
//!
//! A base has one file per table, and a delta one file for all tables.
//!
//! [`BaseWriter`] and [`DeltaWriter`] take rows one at a time and encode them in batches, so their
//! memory does not grow with the volume. A file gets its final name only once it is durable.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use arrow_array::builder::{
    ArrayBuilder, BinaryBuilder, BooleanBuilder, Int64Builder, NullBufferBuilder, StringBuilder,
    UInt32Builder, UInt64Builder,
};
use arrow_array::{ArrayRef, RecordBatch, StructArray};
use arrow_schema::{DataType, Field, Fields, Schema};
use cairnfs_base::runtime::{Worker, failpoint};
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::basic::{Compression, Encoding, ZstdLevel};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties, WriterPropertiesBuilder};
use parquet::schema::types::ColumnPath;

use super::change::Change;
use super::tables::{CONTINUES_KEY, Cell, Column, Kind, Operation, Table, visit_encoded_rows};
use crate::error::{MetadataError, Result};

/// Rows buffered per encoded batch.
const BATCH_ROWS: usize = 1024;
/// Maximum number of batches queued for the encoder thread.
const MAX_QUEUED_BATCHES: usize = 4;
/// Maximum rows per Parquet row group, the unit that a reader skips or reads.
const GROUP_ROWS: usize = 65_536;
/// Memory limit of an open row group, in bytes. A base has six open at once.
const GROUP_BYTES: usize = 2 << 20;
/// Size limit of a data page and of a dictionary, in bytes. Each column buffers both.
const PAGE_BYTES: usize = 64 << 10;

/// The nullability of a column, as `Field::new` takes it.
const NULLABLE: bool = true;
const REQUIRED: bool = false;

/// A file that was written and made durable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrittenFile {
    /// Final path of the file.
    pub path: PathBuf,
    /// The table (`delta` for a delta).
    pub table: String,
    /// Number of rows.
    pub rows: u64,
    /// File size in bytes.
    pub bytes: u64,
}

fn write_error(error: impl std::fmt::Display) -> MetadataError {
    MetadataError::Checkpoint(format!("write failed: {error}"))
}

fn data_type(kind: Kind) -> DataType {
    match kind {
        Kind::U64 => DataType::UInt64,
        Kind::U32 => DataType::UInt32,
        Kind::I64 => DataType::Int64,
        Kind::Text => DataType::Utf8,
        Kind::Bytes => DataType::Binary,
        Kind::Bool => DataType::Boolean,
    }
}

pub(super) fn fields(table: Table) -> Fields {
    let field = |column: &Column| Field::new(column.name, data_type(column.kind), NULLABLE);
    table.columns().iter().map(field).collect()
}

/// The Arrow builder for one column.
enum ColumnBuilder {
    U64(UInt64Builder),
    U32(UInt32Builder),
    I64(Int64Builder),
    Text(StringBuilder),
    Bytes(BinaryBuilder),
    Bool(BooleanBuilder),
}

impl ColumnBuilder {
    fn new(kind: Kind) -> Self {
        match kind {
            Kind::U64 => Self::U64(UInt64Builder::new()),
            Kind::U32 => Self::U32(UInt32Builder::new()),
            Kind::I64 => Self::I64(Int64Builder::new()),
            Kind::Text => Self::Text(StringBuilder::new()),
            Kind::Bytes => Self::Bytes(BinaryBuilder::new()),
            Kind::Bool => Self::Bool(BooleanBuilder::new()),
        }
    }

    /// Appends a cell, or a null if its type does not match the column. Row encoders and schemas
    /// are defined together in `tables` and tested together.
    fn push(&mut self, cell: Option<&Cell<'_>>) {
        match (self, cell) {
            (Self::U64(builder), Some(Cell::U64(value))) => builder.append_value(*value),
            (Self::U32(builder), Some(Cell::U32(value))) => builder.append_value(*value),
            (Self::I64(builder), Some(Cell::I64(value))) => builder.append_value(*value),
            (Self::Text(builder), Some(Cell::Text(value))) => builder.append_value(value),
            (Self::Bytes(builder), Some(Cell::Bytes(value))) => builder.append_value(value),
            (Self::Bool(builder), Some(Cell::Bool(value))) => builder.append_value(*value),
            (column, _) => column.push_nulls(1),
        }
    }

    fn push_nulls(&mut self, count: usize) {
        match self {
            Self::U64(builder) => builder.append_nulls(count),
            Self::U32(builder) => builder.append_nulls(count),
            Self::I64(builder) => builder.append_nulls(count),
            Self::Text(builder) => builder.append_nulls(count),
            Self::Bytes(builder) => builder.append_nulls(count),
            Self::Bool(builder) => builder.append_nulls(count),
        }
    }

    fn finish(&mut self) -> ArrayRef {
        match self {
            Self::U64(builder) => ArrayBuilder::finish(builder),
            Self::U32(builder) => ArrayBuilder::finish(builder),
            Self::I64(builder) => ArrayBuilder::finish(builder),
            Self::Text(builder) => ArrayBuilder::finish(builder),
            Self::Bytes(builder) => ArrayBuilder::finish(builder),
            Self::Bool(builder) => ArrayBuilder::finish(builder),
        }
    }
}

/// Buffered rows of one table.
struct ColumnBuffer {
    table: Table,
    columns: Vec<ColumnBuilder>,
    rows: usize,
}

impl ColumnBuffer {
    fn new(table: Table) -> Self {
        let columns =
            table.columns().iter().map(|column| ColumnBuilder::new(column.kind)).collect();
        Self { table, columns, rows: 0 }
    }

    fn push(&mut self, row: &[Cell<'_>]) {
        for (index, column) in self.columns.iter_mut().enumerate() {
            column.push(row.get(index));
        }
        self.rows += 1;
    }

    /// Appends null rows until the buffer holds `rows` rows.
    fn pad_to(&mut self, rows: usize) {
        let missing = rows.saturating_sub(self.rows);
        if missing > 0 {
            self.columns.iter_mut().for_each(|column| column.push_nulls(missing));
            self.rows = rows;
        }
    }

    fn take(&mut self) -> Vec<ArrayRef> {
        self.rows = 0;
        self.columns.iter_mut().map(ColumnBuilder::finish).collect()
    }
}

/// Returns a column's encoding, or `None` for dictionary encoding. A dictionary costs one hash per
/// value and suits repeated strings. Numbers and names usually differ little from the previous row,
/// so they are delta-encoded.
fn encoding(name: &str, kind: Kind) -> Option<Encoding> {
    match (name, kind) {
        (_, Kind::U64 | Kind::U32 | Kind::I64) => Some(Encoding::DELTA_BINARY_PACKED),
        ("cid" | "content" | "former" | "name" | "name_text", _) => {
            Some(Encoding::DELTA_BYTE_ARRAY)
        }
        _ => None,
    }
}

/// Applies the per-column encodings of `table`. `prefix` is the enclosing struct column, or empty.
fn with_encodings(
    mut properties: WriterPropertiesBuilder,
    table: Table,
    prefix: &str,
) -> WriterPropertiesBuilder {
    let uses_dictionary = false;
    for column in table.columns() {
        let Some(encoding) = encoding(column.name, column.kind) else { continue };
        let parts = [prefix, column.name].into_iter().filter(|part| !part.is_empty());
        let path = ColumnPath::new(parts.map(str::to_owned).collect());
        properties = properties
            .set_column_dictionary_enabled(path.clone(), uses_dictionary)
            .set_column_encoding(path, encoding);
    }
    properties
}

/// Returns the writer properties for a base file of `table`, or for a delta if it is `None`.
fn properties(table: Option<Table>, sequence: u64) -> WriterProperties {
    let pair = |key: &str, value: String| KeyValue::new(key.to_owned(), value);
    let name = table.map_or("delta", Table::name);
    let properties = WriterProperties::builder()
        .set_compression(Compression::ZSTD(ZstdLevel::default()))
        .set_max_row_group_row_count(Some(GROUP_ROWS))
        .set_data_page_size_limit(PAGE_BYTES)
        .set_dictionary_page_size_limit(PAGE_BYTES)
        .set_key_value_metadata(Some(vec![
            pair("cairn.format", "1".into()),
            pair("cairn.table", name.to_owned()),
            pair("cairn.sequence", sequence.to_string()),
        ]));
    if let Some(table) = table {
        return with_encodings(properties, table, "").build();
    }

    // In a small delta, the statistics and dictionaries of 60 columns would be larger than the rows.
    let properties = properties
        .set_statistics_enabled(EnabledStatistics::None)
        .set_offset_index_disabled(true)
        .set_dictionary_enabled(false);
    let add_table = |properties, table: Table| with_encodings(properties, table, table.name());
    Table::ALL.into_iter().fold(properties, add_table).build()
}

/// A Parquet file that keeps a temporary name until it is complete and durable.
struct OutputFile {
    temporary: PathBuf,
    path: PathBuf,
    writer: ArrowWriter<File>,
}

impl OutputFile {
    fn create(path: PathBuf, schema: Schema, table: Option<Table>, sequence: u64) -> Result<Self> {
        let temporary = path.with_extension("parquet.tmp");
        let file = File::create(&temporary)?;
        // Parquet's own schema describes every column. Arrow's would be a third of a small delta.
        let options = ArrowWriterOptions::new()
            .with_properties(properties(table, sequence))
            .with_skip_arrow_metadata(table.is_none());
        let writer = ArrowWriter::try_new_with_options(file, Arc::new(schema), options)
            .map_err(write_error)?;
        Ok(Self { temporary, path, writer })
    }

    fn write(&mut self, batch: &RecordBatch) -> Result<()> {
        self.writer.write(batch).map_err(write_error)?;
        if self.writer.memory_size() > GROUP_BYTES {
            self.writer.flush().map_err(write_error)?;
        }
        Ok(())
    }

    /// Makes the file durable under its final name. `table` and `rows` describe its content.
    fn finish(self, table: &str, rows: u64) -> Result<WrittenFile> {
        let file = self.writer.into_inner().map_err(write_error)?;
        failpoint::reach("checkpoint.table.written");
        file.sync_all()?;
        let bytes = file.metadata()?.len();
        std::fs::rename(&self.temporary, &self.path)?;
        failpoint::reach("checkpoint.table.named");

        if let Some(dir) = self.path.parent() {
            File::open(dir)?.sync_all()?;
        }
        Ok(WrittenFile { path: self.path, table: table.to_owned(), rows, bytes })
    }
}

/// A batch that is queued for the encoder thread.
struct QueuedBatch {
    /// The index of the output file. In a base, that is the table's position in [`Table::ALL`].
    output_index: usize,
    batch: RecordBatch,
}

/// Encodes and compresses batches on a separate thread, because that takes as long as reading the
/// rows. Used for bases and large deltas.
struct Encoder {
    /// Set to `None` to close the channel, which ends the thread.
    batches: Option<SyncSender<QueuedBatch>>,
    /// `None` once the thread has been joined.
    thread: Option<JoinHandle<Result<Vec<OutputFile>>>>,
}

impl Encoder {
    fn start(mut outputs: Vec<OutputFile>) -> Result<Self> {
        let (batches, receiver) = sync_channel::<QueuedBatch>(MAX_QUEUED_BATCHES);
        let encode = move || {
            for QueuedBatch { output_index, batch } in receiver {
                outputs[output_index].write(&batch)?;
            }
            Ok(outputs)
        };
        let thread = Worker::new("cairn-encode").spawn(encode)?;
        Ok(Self { batches: Some(batches), thread: Some(thread) })
    }

    fn send(&mut self, output_index: usize, batch: RecordBatch) -> Result<()> {
        if let Some(batches) = &self.batches
            && batches.send(QueuedBatch { output_index, batch }).is_ok()
        {
            return Ok(());
        }
        // The channel closes when the thread fails. Join it to get the error.
        self.join()?;
        Err(write_error("the encoder has stopped"))
    }

    /// Waits until the queued batches are written, and returns the output files.
    fn join(&mut self) -> Result<Vec<OutputFile>> {
        self.batches = None;
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(outcome)) => outcome,
            Some(Err(_)) | None => Err(write_error("the encoder has stopped")),
        }
    }
}

impl Drop for Encoder {
    fn drop(&mut self) {
        // Join the thread, so that nothing writes to the files after the writer is dropped.
        if self.thread.is_some()
            && let Err(error) = self.join()
        {
            tracing::debug!(%error, "the encoder of an abandoned checkpoint failed");
        }
    }
}

/// One table of a base that is being written.
struct BaseTable {
    buffer: ColumnBuffer,
    /// The number of rows so far, including those that were already encoded.
    total_rows: u64,
}

impl BaseTable {
    fn new(table: Table) -> Self {
        Self { buffer: ColumnBuffer::new(table), total_rows: 0 }
    }

    /// Buffers a row, and sends the batch to `encoder` once it is full.
    fn push(&mut self, row: &[Cell<'_>], encoder: &mut Encoder) -> Result<()> {
        self.buffer.push(row);
        self.total_rows += 1;
        if self.buffer.rows >= BATCH_ROWS {
            self.flush(encoder)?;
        }
        Ok(())
    }

    fn flush(&mut self, encoder: &mut Encoder) -> Result<()> {
        let schema = Arc::new(Schema::new(fields(self.buffer.table)));
        let batch = RecordBatch::try_new(schema, self.buffer.take()).map_err(write_error)?;
        encoder.send(self.buffer.table as usize, batch)
    }
}

/// Writes a base, with each table in `<dir>/<table>.parquet`. Buffers a few batches and one row
/// group per table.
pub struct BaseWriter {
    tables: Vec<BaseTable>,
    encoder: Encoder,
}

impl BaseWriter {
    /// Creates the table files in the existing directory `dir`.
    ///
    /// # Errors
    /// Fails with `Io` or `Checkpoint`.
    pub fn create(dir: &Path, sequence: u64) -> Result<Self> {
        let open = |table: Table| {
            let path = dir.join(format!("{}.parquet", table.name()));
            OutputFile::create(path, Schema::new(fields(table)), Some(table), sequence)
        };
        let outputs = Table::ALL.into_iter().map(open).collect::<Result<_, _>>()?;
        let tables = Table::ALL.map(BaseTable::new).into();
        Ok(Self { tables, encoder: Encoder::start(outputs)? })
    }

    /// Adds a row. Deletions are ignored.
    ///
    /// # Errors
    /// Fails with `Io` or `Checkpoint`.
    pub fn push(&mut self, change: &Change) -> Result<()> {
        let mut outcome = Ok(());
        visit_encoded_rows(change, &mut |table, operation, row| {
            if operation == Operation::Put && outcome.is_ok() {
                outcome = self.tables[table as usize].push(row, &mut self.encoder);
            }
        });
        outcome
    }

    /// Finishes the files and makes them durable.
    ///
    /// # Errors
    /// Fails with `Io` or `Checkpoint`.
    pub fn finish(mut self) -> Result<Vec<WrittenFile>> {
        for table in &mut self.tables {
            table.flush(&mut self.encoder)?;
        }

        let outputs = self.encoder.join()?;
        debug_assert_eq!(outputs.len(), self.tables.len(), "a table has no file");
        let mut written = Vec::with_capacity(outputs.len());
        for (output, BaseTable { buffer, total_rows }) in outputs.into_iter().zip(&self.tables) {
            written.push(output.finish(buffer.table.name(), *total_rows)?);
        }
        Ok(written)
    }
}

/// The struct column of one table in the current batch of a delta.
struct DeltaColumn {
    buffer: ColumnBuffer,
    /// Marks the rows of the batch that belong to this table.
    validity: NullBufferBuilder,
}

impl DeltaColumn {
    fn new(table: Table) -> Self {
        Self { buffer: ColumnBuffer::new(table), validity: NullBufferBuilder::new(BATCH_ROWS) }
    }

    /// Appends nulls, which stand for the rows of other tables, until the column has `rows` rows.
    fn pad_to(&mut self, rows: usize) {
        self.validity.append_n_nulls(rows - self.buffer.rows);
        self.buffer.pad_to(rows);
    }

    fn push(&mut self, row: &[Cell<'_>]) {
        self.validity.append_non_null();
        self.buffer.push(row);
    }

    fn take(&mut self) -> Result<StructArray> {
        let fields = fields(self.buffer.table);
        StructArray::try_new(fields, self.buffer.take(), self.validity.finish())
            .map_err(write_error)
    }
}

/// Writes a delta. The columns are `table`, `op` (`put` or `delete`) and one struct column per
/// table; each row fills one of the struct columns.
pub struct DeltaWriter {
    /// The output file, until an encoder thread takes it over.
    output: Option<OutputFile>,
    encoder: Option<Encoder>,
    /// The `table` column.
    table_names: StringBuilder,
    /// The `op` column.
    ops: StringBuilder,
    tables: Vec<DeltaColumn>,
    /// The number of rows in the current batch.
    buffered: usize,
    /// The number of rows in all batches so far.
    rows: u64,
}

fn delta_schema() -> Schema {
    let mut columns = vec![
        Field::new("table", DataType::Utf8, REQUIRED),
        Field::new("op", DataType::Utf8, REQUIRED),
    ];
    columns.extend(
        Table::ALL.map(|table| Field::new(table.name(), DataType::Struct(fields(table)), NULLABLE)),
    );
    Schema::new(columns)
}

impl DeltaWriter {
    /// Creates the delta file.
    ///
    /// # Errors
    /// Fails with `Io` or `Checkpoint`.
    pub fn create(path: PathBuf, sequence: u64) -> Result<Self> {
        let output = OutputFile::create(path, delta_schema(), None, sequence)?;
        let table_names = StringBuilder::new();
        let ops = StringBuilder::new();
        let tables = Table::ALL.map(DeltaColumn::new).into();
        Ok(Self {
            output: Some(output),
            encoder: None,
            table_names,
            ops,
            tables,
            buffered: 0,
            rows: 0,
        })
    }

    /// Records that this delta, which is written together with a new base, has every change since
    /// the earlier `checkpoint`. A reader that has that checkpoint then does not need the base.
    /// Call this before the first row.
    pub fn continue_from(&mut self, checkpoint: u64) {
        debug_assert_eq!(self.rows, 0, "the delta already has rows");
        if let Some(output) = &mut self.output {
            output.writer.append_key_value_metadata(KeyValue::new(
                CONTINUES_KEY.to_owned(),
                checkpoint.to_string(),
            ));
        }
    }

    /// Adds a row. A content record is followed by all its replicas, which replace those in earlier
    /// files.
    ///
    /// # Errors
    /// Fails with `Io` or `Checkpoint`.
    pub fn push(&mut self, change: &Change) -> Result<()> {
        visit_encoded_rows(change, &mut |table, operation, row| {
            self.table_names.append_value(table.name());
            self.ops.append_value(operation.as_str());
            let column = &mut self.tables[table as usize];
            column.pad_to(self.buffered);
            column.push(row);
            self.buffered += 1;
            self.rows += 1;
        });

        if self.buffered < BATCH_ROWS {
            return Ok(());
        }

        // Most deltas are too small to justify a thread, so start it only now.
        if let Some(output) = self.output.take() {
            self.encoder = Some(Encoder::start(vec![output])?);
        }
        self.flush()
    }

    fn flush(&mut self) -> Result<()> {
        let mut arrays: Vec<ArrayRef> =
            vec![Arc::new(self.table_names.finish()), Arc::new(self.ops.finish())];
        for column in &mut self.tables {
            debug_assert!(
                column.buffer.rows <= self.buffered,
                "a table has more rows than its batch"
            );
            column.pad_to(self.buffered);
            arrays.push(Arc::new(column.take()?));
        }

        self.buffered = 0;
        let batch = RecordBatch::try_new(Arc::new(delta_schema()), arrays).map_err(write_error)?;
        match (&mut self.encoder, &mut self.output) {
            // The encoder of a delta has only one output file.
            (Some(encoder), _) => encoder.send(0, batch),
            (None, Some(output)) => output.write(&batch),
            (None, None) => Err(write_error("the encoder did not start")),
        }
    }

    /// Finishes the file and makes it durable.
    ///
    /// # Errors
    /// Fails with `Io` or `Checkpoint`.
    pub fn finish(mut self) -> Result<WrittenFile> {
        self.flush()?;
        let output = match &mut self.encoder {
            Some(encoder) => encoder.join()?.pop(),
            None => self.output,
        };
        output.ok_or_else(|| write_error("the encoder has stopped"))?.finish("delta", self.rows)
    }
}
