//! Writes a table as Parquet.
//!
//! Rows are collected in Arrow arrays, one per column. Each full batch goes to another thread for
//! encoding, so memory does not grow with the table.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use arrow_array::builder::{
    ArrayBuilder, BinaryBuilder, Float64Builder, Int64Builder, ListBuilder, StringBuilder,
    StructBuilder, TimestampMicrosecondBuilder,
};
use arrow_array::{ArrayRef, RecordBatch};
use arrow_schema::{DataType, Schema, SchemaRef};
use cairnfs_base::runtime::Worker;
use parquet::arrow::ArrowWriter;
use parquet::basic::{Compression, ZstdLevel};
use parquet::file::properties::WriterProperties;

use super::{ColumnType, Field, TableWriter};

/// Rows are encoded in batches of about this size.
const BATCH_BYTES: usize = 1 << 20;
/// Memory limit of the open row group.
const ROW_GROUP_BYTES: usize = 16 << 20;
/// The nullability of a column, as Arrow's `Field::new` takes it.
const NULLABLE: bool = true;
const REQUIRED: bool = false;
/// The positions of the fields in an element of a list of copies.
const BACKEND_FIELD: usize = 0;
const STATE_FIELD: usize = 1;

/// The values of one column in the current batch.
enum Column {
    Integer(Int64Builder),
    Real(Float64Builder),
    Text(StringBuilder),
    Bytes(BinaryBuilder),
    Time(TimestampMicrosecondBuilder),
    Copies(Box<ListBuilder<StructBuilder>>),
}

/// Appends one list of backends and states. Returns `None` if `list` has another element type.
fn push_copies(list: &mut ListBuilder<StructBuilder>, copies: &[(&str, &str)]) -> Option<()> {
    let is_valid = true;
    let element = list.values();
    for (backend, state) in copies {
        element.field_builder::<StringBuilder>(BACKEND_FIELD)?.append_value(backend);
        element.field_builder::<StringBuilder>(STATE_FIELD)?.append_value(state);
        element.append(is_valid);
    }
    list.append(is_valid);
    Some(())
}

impl Column {
    fn new(kind: ColumnType) -> Self {
        match kind {
            ColumnType::Integer => Self::Integer(Int64Builder::new()),
            ColumnType::Real => Self::Real(Float64Builder::new()),
            ColumnType::Text => Self::Text(StringBuilder::new()),
            ColumnType::Bytes => Self::Bytes(BinaryBuilder::new()),
            ColumnType::Time => Self::Time(TimestampMicrosecondBuilder::new().with_timezone("UTC")),
            ColumnType::Copies => {
                let text = |name| arrow_schema::Field::new(name, DataType::Utf8, REQUIRED);
                let element = StructBuilder::from_fields(vec![text("backend"), text("state")], 0);
                Self::Copies(Box::new(ListBuilder::new(element)))
            }
        }
    }

    /// Appends a value. Returns `None` if its type does not match the column.
    fn push(&mut self, field: &Field<'_>) -> Option<()> {
        match (self, field) {
            (Self::Integer(column), Field::Integer(value)) => column.append_value(*value),
            (Self::Real(column), Field::Real(value)) => column.append_value(*value),
            (Self::Text(column), Field::Text(value)) => column.append_value(value),
            (Self::Bytes(column), Field::Bytes(value)) => column.append_value(value),
            (Self::Time(column), Field::Time(value)) => column.append_value(*value),
            (Self::Copies(column), Field::Copies(copies)) => push_copies(column, copies)?,
            (Self::Integer(column), Field::Null) => column.append_null(),
            (Self::Real(column), Field::Null) => column.append_null(),
            (Self::Text(column), Field::Null) => column.append_null(),
            (Self::Bytes(column), Field::Null) => column.append_null(),
            (Self::Time(column), Field::Null) => column.append_null(),
            (Self::Copies(column), Field::Null) => column.append_null(),
            _ => return None,
        }

        Some(())
    }

    /// Returns the appended values as an array, and leaves the column empty.
    fn take_array(&mut self) -> ArrayRef {
        match self {
            Self::Integer(column) => ArrayBuilder::finish(column),
            Self::Real(column) => ArrayBuilder::finish(column),
            Self::Text(column) => ArrayBuilder::finish(column),
            Self::Bytes(column) => ArrayBuilder::finish(column),
            Self::Time(column) => ArrayBuilder::finish(column),
            Self::Copies(column) => ArrayBuilder::finish(column.as_mut()),
        }
    }
}

/// Estimates the memory that a value takes in a batch: one word, plus its variable-length data.
fn approximate_size(field: &Field<'_>) -> usize {
    let variable_bytes = match field {
        Field::Text(text) => text.len(),
        Field::Bytes(bytes) => bytes.len(),
        Field::Copies(copies) => copies.iter().map(|(id, state)| id.len() + state.len()).sum(),
        _ => 0,
    };
    size_of::<u64>() + variable_bytes
}

/// Encodes and compresses batches on a thread of its own, while the caller produces the next.
struct Encoder {
    /// `None` once the thread has been stopped.
    running: Option<EncoderThread>,
}

/// A running encoder thread, and the channel that feeds it.
struct EncoderThread {
    sender: SyncSender<RecordBatch>,
    thread: JoinHandle<io::Result<ArrowWriter<File>>>,
}

impl Encoder {
    fn start(mut writer: ArrowWriter<File>) -> io::Result<Self> {
        let (sender, batches) = sync_channel::<RecordBatch>(1);
        let thread = Worker::new("cairn-parquet").spawn(move || -> io::Result<_> {
            for batch in batches {
                writer.write(&batch)?;
                if writer.memory_size() >= ROW_GROUP_BYTES {
                    writer.flush()?;
                }
            }
            Ok(writer)
        })?;
        Ok(Self { running: Some(EncoderThread { sender, thread }) })
    }

    /// Queues a batch, and blocks while the previous one is still queued. If the thread has
    /// failed, returns its error.
    fn write(&mut self, batch: RecordBatch) -> io::Result<()> {
        if let Some(EncoderThread { sender, .. }) = &self.running
            && sender.send(batch).is_ok()
        {
            return Ok(());
        }
        // The thread ends early only with an error.
        self.stop()?;
        Err(io::ErrorKind::BrokenPipe.into())
    }

    /// Stops the thread once it has encoded all batches, and returns its writer. The file has no
    /// footer yet, so no reader accepts it.
    fn stop(&mut self) -> io::Result<ArrowWriter<File>> {
        let EncoderThread { sender, thread } =
            self.running.take().ok_or(io::ErrorKind::BrokenPipe)?;
        drop(sender);
        thread.join().map_err(|_| io::Error::other("the Parquet thread panicked"))?
    }
}

impl Drop for Encoder {
    fn drop(&mut self) {
        if self.running.is_some()
            && let Err(error) = self.stop()
        {
            tracing::debug!(%error, "cannot write a table that was abandoned");
        }
    }
}

/// A [`TableWriter`] that produces a Parquet file.
pub(super) struct ParquetWriter {
    encoder: Encoder,
    schema: SchemaRef,
    columns: Vec<Column>,
    /// The approximate size of the values in `columns`.
    batch_bytes: usize,
}

impl ParquetWriter {
    pub fn new(out: File, definitions: &[(&str, ColumnType)]) -> io::Result<Self> {
        let mut columns: Vec<_> = definitions.iter().map(|(_, kind)| Column::new(*kind)).collect();
        // Each column's Arrow type is read from the empty array that its builder produces.
        let fields = definitions.iter().zip(&mut columns).map(|((name, _), column)| {
            arrow_schema::Field::new(*name, column.take_array().data_type().clone(), NULLABLE)
        });
        let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));

        let compression = Compression::ZSTD(ZstdLevel::default());
        let properties = WriterProperties::builder().set_compression(compression).build();
        let writer = ArrowWriter::try_new(out, Arc::clone(&schema), Some(properties))?;
        Ok(Self { encoder: Encoder::start(writer)?, schema, columns, batch_bytes: 0 })
    }

    fn write_batch(&mut self) -> io::Result<()> {
        self.batch_bytes = 0;
        let arrays = self.columns.iter_mut().map(Column::take_array).collect();
        let batch = RecordBatch::try_new(Arc::clone(&self.schema), arrays);
        self.encoder.write(batch.map_err(io::Error::other)?)
    }
}

impl TableWriter for ParquetWriter {
    fn push(&mut self, row: &[Field<'_>]) -> io::Result<()> {
        debug_assert_eq!(row.len(), self.columns.len(), "a row has one field for each column");
        for (column, field) in self.columns.iter_mut().zip(row) {
            column.push(field).ok_or_else(|| io::Error::other("a value has the wrong type"))?;
            self.batch_bytes += approximate_size(field);
        }
        if self.batch_bytes >= BATCH_BYTES { self.write_batch() } else { Ok(()) }
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.write_batch()?;
        self.encoder.stop()?.close()?;
        Ok(())
    }
}
