//! A backup as a saved tree, and the blocks of its target as file data.
//!
//! The target is opened only when something is needed that its [`Catalog`] lacks.

use std::cell::{RefCell, RefMut};
use std::io::{self, Read, Seek};

use bytes::Bytes;
use cairnfs_base::content::inline_block;
use cairnfs_base::types::{Block, Cid, Ino, Name, cid, printable_path};
use cairnfs_metadata::Patterns;

use super::Browser;
use super::catalog::{BlockPlaces, Catalog};
use crate::backup::error::{BackupError, Result};
use crate::backup::index::PARTS;
use crate::backup::manifest::{Manifest, Problems};
use crate::backup::patterns::{CACHE_TAG, parse_patterns};
use crate::backup::reader::{FileWalk, Listing, missing};
use crate::backup::repository::Repository;
use crate::copy::node::{Content, Node};
use crate::copy::saved::{Entries, Filter, SavedTree, Subtree};
use crate::copy::source::{FileData, Parts, Piece};

/// The number of times that parts are opened for single blocks. After that, it is cheaper to load
/// the indexes and to read whole parts.
const MAX_SEEKS: u32 = 8;

/// A part whose CAR has been read up to `position`.
struct OpenPart {
    places: BlockPlaces,
    input: Box<dyn Read + Send>,
    position: u64,
}

impl OpenPart {
    /// Reads the block `id`, if it is intact and lies ahead.
    fn read(&mut self, id: &Cid) -> Option<Bytes> {
        let place = self.places.find(id).filter(|place| place.len <= Block::MAX_LEN as u64)?;
        let distance = place.offset.checked_sub(self.position)?;
        self.position = place.offset + place.len;

        let mut data = vec![0; place.len as usize];
        io::copy(&mut self.input.by_ref().take(distance), &mut io::sink()).ok()?;
        self.input.read_exact(&mut data).ok()?;
        (cid::verify(id, &data) == cid::Verdict::Match).then(|| data.into())
    }
}

/// Reads the blocks of a few files from the places that the catalog has for them.
#[derive(Default)]
struct Seeker {
    open_part: Option<OpenPart>,
    seeks: u32,
}

impl Seeker {
    /// Returns `None` after any failure, which reading the whole part then explains or repairs.
    fn read(&mut self, target: &Repository, catalog: &Catalog, id: &Cid) -> Option<Bytes> {
        if let Some(data) = self.open_part.as_mut().and_then(|part| part.read(id)) {
            return Some(data);
        }
        if self.seeks == MAX_SEEKS {
            return None;
        }

        self.seeks += 1;
        let (name, places) = catalog.part_with(id)?;
        let input = target.reader(&format!("{PARTS}/{name}")).ok()?;
        self.open_part.insert(OpenPart { places, input, position: 0 }).read(id)
    }
}

/// Opens a target, or returns the one that is open already.
pub type OpenTarget<'t> = Box<dyn Fn() -> Result<&'t Repository> + 't>;

/// Reads the listings and the file data of the backups in one target.
pub struct TargetReader<'t> {
    open: OpenTarget<'t>,
    catalog: Option<&'t Catalog>,
    /// Has the indexes of the target, once they were needed.
    browser: RefCell<Option<Browser<'t>>>,
    seeker: RefCell<Seeker>,
}

impl<'t> TargetReader<'t> {
    pub fn with_catalog(open: OpenTarget<'t>, catalog: &'t Catalog) -> Self {
        let browser = RefCell::default();
        Self { open, catalog: Some(catalog), browser, seeker: RefCell::default() }
    }

    /// Locks `target` for reading, and loads the indexes of its parts.
    pub fn open(target: &'t Repository) -> Result<Self> {
        let browser = RefCell::new(Some(Browser::open(target)?));
        let open = Box::new(move || Ok(target));
        Ok(Self { open, catalog: None, browser, seeker: RefCell::default() })
    }

    fn browser(&self) -> Result<RefMut<'_, Browser<'t>>> {
        let mut browser = self.browser.borrow_mut();
        let opened = match browser.take() {
            Some(opened) => opened,
            None => Browser::open((self.open)()?)?,
        };
        Ok(RefMut::map(browser, |browser| browser.insert(opened)))
    }

    fn listing(&self, root: Cid) -> Result<Listing> {
        if let Some(text) = self.catalog.and_then(|catalog| catalog.listing(&root)) {
            return Ok(Listing::new(text));
        }

        let mut text = self.browser()?.reader.listing_text(root)?;
        if let Some(catalog) = self.catalog {
            catalog.add_listing(&root, &mut text);
            text.rewind()?;
        }
        Ok(Listing::new(text))
    }

    /// Returns the parts that were found damaged, each with its damage.
    pub fn damaged_parts(&self) -> Problems {
        let mut problems = Problems::default();
        for (name, reason) in
            self.browser.borrow().iter().flat_map(|open| open.reader.damaged_parts())
        {
            problems.add(name.as_bytes(), reason);
        }
        problems
    }
}

impl FileData for TargetReader<'_> {
    fn block(&self, _root: &Cid, id: &Cid) -> Result<Bytes> {
        if let Some(data) = inline_block(id) {
            return Ok(data);
        }
        if let Some(catalog) = self.catalog.filter(|_| self.browser.borrow().is_none())
            && let Some(data) = self.seeker.borrow_mut().read((self.open)()?, catalog, id)
        {
            return Ok(data);
        }

        let Browser { reader, blocks, .. } = &mut *self.browser()?;
        blocks.load(reader, id)
    }

    fn parts(&self) -> Option<&dyn Parts> {
        Some(self)
    }
}

impl Parts for TargetReader<'_> {
    fn pieces(&self, content: &Content, visit: &mut dyn FnMut(Piece) -> Result<()>) -> Result<()> {
        let mut walk = FileWalk::new(content.root, content.size);
        loop {
            // The reader is released before the visit, which may need it.
            let piece = self.browser()?.reader.next_piece(&mut walk)?;
            let Some(piece) = piece else { return Ok(()) };
            visit(piece)?;
        }
    }

    fn read_around(&self, id: &Cid, visit: &mut dyn FnMut(&Block) -> Result<()>) -> Result<()> {
        if let Some(data) = inline_block(id) {
            return visit(&Block { cid: *id, data });
        }

        let reader = &mut self.browser()?.reader;
        for part in reader.index.holders(id)? {
            let mut is_delivered = false;
            reader.read_part(part, &mut |_, block| {
                visit(&block)?;
                is_delivered |= block.cid == *id;
                Ok(())
            })?;
            if is_delivered {
                return Ok(());
            }
        }
        Err(missing(id))
    }

    fn is_leaf(&self, id: &Cid) -> Result<bool> {
        self.browser()?.reader.is_in_data_part(id)
    }

    fn expect(&self, content: &Content) -> Result<()> {
        let Browser { reader, blocks, .. } = &mut *self.browser()?;
        blocks.expect(reader, content)
    }
}

/// The names and attributes of one backup.
pub struct BackupTree<'b, 't> {
    reader: &'b TargetReader<'t>,
    manifest: &'b Manifest,
    excluded: Patterns,
}

impl<'b, 't> BackupTree<'b, 't> {
    pub fn new(reader: &'b TargetReader<'t>, manifest: &'b Manifest) -> Result<Self> {
        let patterns = manifest.excludes.iter().flat_map(|excludes| &excludes.patterns);
        Ok(Self { reader, manifest, excluded: parse_patterns(patterns.map(String::as_str))? })
    }

    /// Returns the subtree at a path from the backup's top directory. Fails if it has none.
    pub fn subtree(&self, path: &[u8]) -> Result<Subtree<'_>> {
        let not_found = || {
            let text =
                format!("the backup of {} has no {}", self.manifest.path, printable_path(path));
            BackupError::NotFound(text.into())
        };

        let mut top = self.manifest.root.to_node()?;
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let name = Name::new(name).map_err(|_| not_found())?;
            top = self.child(&top, &name)?.ok_or_else(not_found)?;
        }
        Ok(Subtree { tree: self, data: self.reader, top, path: path.to_vec() })
    }
}

impl SavedTree for BackupTree<'_, '_> {
    fn entries_where<'e>(&'e self, directory: &Node, filter: Filter<'e>) -> Result<Entries<'e>> {
        let Some(root) = directory.listing else { return Ok(Box::new(std::iter::empty())) };
        let mut listing = Some(self.reader.listing(root)?);
        let mut next_entry = move || {
            // The listing is put back only after a success, so nothing follows an error.
            let Some(mut open) = listing.take() else { return Ok(None) };
            let Some((name, entry)) = open.next_where(&filter)? else { return Ok(None) };
            let node = entry.to_node()?;
            listing = Some(open);
            Ok(Some((name, node)))
        };
        Ok(Box::new(std::iter::from_fn(move || next_entry().transpose())))
    }

    fn path_of(&self, top: &Node, ino: Ino) -> Result<Option<Vec<Name>>> {
        if self.manifest.first_new_inode.is_none_or(|first_new| ino.0 >= first_new) {
            return Ok(None);
        }

        let mut names = Vec::new();
        let mut stack = vec![self.entries(top)?];
        while let Some(entries) = stack.last_mut() {
            let Some((name, node)) = entries.next().transpose()? else {
                stack.pop();
                names.pop();
                continue;
            };

            if node.inode == Some(ino) {
                names.push(name);
                return Ok(Some(names));
            }
            if node.is_directory() {
                names.push(name);
                stack.push(self.entries(&node)?);
            }
        }
        Ok(None)
    }

    fn omits(&self, directory: Option<&Node>, path: &[u8], is_directory: bool) -> Result<bool> {
        if self.excluded.matches(path, is_directory) {
            return Ok(true);
        }

        let excludes_caches = self.manifest.excludes.as_ref().is_some_and(|all| all.caches);
        let Some(directory) = directory.filter(|_| excludes_caches) else { return Ok(false) };
        // The backup of a cache has its tag, and nothing else.
        let first_entries: Vec<_> = self.entries(directory)?.take(2).collect::<Result<_>>()?;
        Ok(matches!(&first_entries[..], [(name, _)] if name.as_bytes() == CACHE_TAG))
    }
}
