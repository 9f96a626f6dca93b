//! POSIX access control lists, in their extended attribute encoding.
//!
//! The encoding follows the kernel's `linux/posix_acl_xattr.h` (version 2, little-endian). The
//! semantics follow acl(5), based on POSIX 1003.1e draft 17, section 23.

/// Name of the attribute that holds the access ACL.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// Name of the attribute that holds a directory's default ACL, which new entries inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";
/// Name of the attribute that holds the capabilities of a program.
pub const CAPABILITIES: &str = "security.capability";
/// The bits of a mode with which a program runs as its owner or group.
pub const SETUID_AND_SETGID: u32 = 0o6000;

const VERSION: u32 = 2;
const ENTRY_BYTES: usize = 8;
/// The tags of entries, in the order in which a valid ACL has them.
const USER_OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const GROUP_OWNER: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;
/// The id of an entry that names no user or group.
const UNDEFINED_ID: u32 = u32::MAX;

/// The bits of one set of permissions.
const READ: u16 = 4;
const WRITE: u16 = 2;
const EXECUTE: u16 = 1;

/// The permissions of one user, group or class of users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    /// The kind of entry, such as [`USER_OWNER`] or [`GROUP`].
    tag: u16,
    /// Read 4, write 2, execute 1.
    perm: u16,
    /// The user or group that a [`USER`] or [`GROUP`] entry names.
    id: u32,
}

impl Entry {
    /// Decodes the [`ENTRY_BYTES`] of one entry.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let (tag, rest) = bytes.split_first_chunk()?;
        let (perm, id) = rest.split_first_chunk()?;
        Some(Self {
            tag: u16::from_le_bytes(*tag),
            perm: u16::from_le_bytes(*perm),
            id: u32::from_le_bytes(id.try_into().ok()?),
        })
    }

    /// Returns the entry as a line of the text form, such as `user:1000:rw-`.
    fn to_line(self) -> String {
        let subject = match self.tag {
            USER_OWNER => "user:".to_owned(),
            USER => format!("user:{}", self.id),
            GROUP_OWNER => "group:".to_owned(),
            GROUP => format!("group:{}", self.id),
            MASK => "mask:".to_owned(),
            _ => "other:".to_owned(),
        };
        let letter = |bit: u16, letter| if self.perm & bit == 0 { '-' } else { letter };
        format!("{subject}:{}{}{}\n", letter(READ, 'r'), letter(WRITE, 'w'), letter(EXECUTE, 'x'))
    }
}

/// A valid ACL, with its entries in acl(5) order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acl(Vec<Entry>);

impl Acl {
    /// Parses an attribute value, returning `None` if it is not a valid ACL. An ACL with no
    /// entries, which requests removal, is accepted.
    #[must_use]
    pub fn parse(value: &[u8]) -> Option<Self> {
        let (head, rest) = value.split_first_chunk::<4>()?;
        if u32::from_le_bytes(*head) != VERSION || rest.len() % ENTRY_BYTES != 0 {
            return None;
        }

        let entries = rest.chunks_exact(ENTRY_BYTES).map(Entry::parse);
        let acl = Self(entries.collect::<Option<_>>()?);
        (acl.is_empty() || acl.is_valid()).then_some(acl)
    }

    /// Encodes the ACL as an attribute value.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = VERSION.to_le_bytes().to_vec();
        for entry in &self.0 {
            bytes.extend(entry.tag.to_le_bytes());
            bytes.extend(entry.perm.to_le_bytes());
            bytes.extend(entry.id.to_le_bytes());
        }
        bytes
    }

    /// Returns whether the ACL has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks the entry order (owner, users, owning group, groups, mask, others), that each of the
    /// three required entries appears once, that named entries have a mask, and that ids increase.
    fn is_valid(&self) -> bool {
        let count = |tag| self.0.iter().filter(|entry| entry.tag == tag).count();
        let known_tags = USER_OWNER | USER | GROUP_OWNER | GROUP | MASK | OTHER;
        let is_sorted = self.0.is_sorted_by(|a, b| {
            a.tag < b.tag || (a.tag == b.tag && matches!(a.tag, USER | GROUP) && a.id < b.id)
        });
        let has_named_entries = count(USER) + count(GROUP) > 0;
        // Each tag is a single bit, so a known tag is a power of two within `known_tags`.
        let is_well_formed = |entry: &Entry| {
            entry.tag.is_power_of_two()
                && entry.tag & known_tags != 0
                && entry.perm <= (READ | WRITE | EXECUTE)
        };

        is_sorted
            && self.0.iter().all(is_well_formed)
            && [USER_OWNER, GROUP_OWNER, OTHER].into_iter().all(|tag| count(tag) == 1)
            && (!has_named_entries || count(MASK) == 1)
    }

    /// Returns the permissions of the first entry with `tag`.
    fn perm(&self, tag: u16) -> Option<u32> {
        self.0.iter().find(|entry| entry.tag == tag).map(|entry| u32::from(entry.perm))
    }

    /// Returns the corresponding permission bits (0777). The group bits come from the mask, if
    /// there is one.
    #[must_use]
    pub fn mode(&self) -> u32 {
        let group = self.perm(MASK).or_else(|| self.perm(GROUP_OWNER)).unwrap_or(0);
        self.perm(USER_OWNER).unwrap_or(0) << 6 | group << 3 | self.perm(OTHER).unwrap_or(0)
    }

    /// Returns whether the permission bits alone can express this ACL.
    #[must_use]
    pub fn is_minimal(&self) -> bool {
        // Such an ACL has only the entries for the owner, the owning group and others.
        self.0.len() <= 3
    }

    /// Applies the permission bits of a chmod.
    pub fn set_mode(&mut self, mode: u32) {
        let group = if self.perm(MASK).is_some() { MASK } else { GROUP_OWNER };
        for entry in &mut self.0 {
            // The value has three bits, so the cast is lossless.
            let bits = |shift: u32| (mode >> shift & 7) as u16;
            match entry.tag {
                USER_OWNER => entry.perm = bits(6),
                OTHER => entry.perm = bits(0),
                tag if tag == group => entry.perm = bits(3),
                _ => {}
            }
        }
    }

    /// Returns the access ACL that an object created with `mode` inherits from this default ACL.
    /// The result is limited by `mode` and determines the object's mode. The umask does not apply
    /// (acl(5), "Object creation and default ACLs").
    #[must_use]
    pub fn inherited(&self, mode: u32) -> Self {
        let mut access = self.clone();
        access.set_mode(self.mode() & mode);
        access
    }

    /// Returns the minimal ACL equivalent to `mode`.
    #[must_use]
    pub fn of_mode(mode: u32) -> Self {
        Self::of_users(mode, &[], 0)
    }

    /// Runs the access check algorithm of acl(5). Returns whether the user with `uid` and `groups`
    /// has all `wanted` permissions (rwx bits) on an object whose uid and gid are `owner`.
    #[must_use]
    pub fn allows(&self, (uid, groups): (u32, &[u32]), owner: (u32, u32), wanted: u32) -> bool {
        let grants = |perm: u32| perm & wanted == wanted;
        let masked = |entry: &Entry| u32::from(entry.perm) & self.perm(MASK).unwrap_or(7);
        let (owner_uid, owner_gid) = owner;
        if uid == owner_uid {
            return grants(self.perm(USER_OWNER).unwrap_or(0));
        }
        if let Some(entry) = self.0.iter().find(|entry| entry.tag == USER && entry.id == uid) {
            return grants(masked(entry));
        }

        let is_member = |entry: &&Entry| match entry.tag {
            GROUP_OWNER => groups.contains(&owner_gid),
            GROUP => groups.contains(&entry.id),
            _ => false,
        };
        let mut group_entries = self.0.iter().filter(is_member).peekable();
        if group_entries.peek().is_some() {
            // A single group must grant everything; permissions from several are not combined.
            return group_entries.any(|entry| grants(masked(entry)));
        }
        grants(self.perm(OTHER).unwrap_or(0))
    }

    /// Returns whether `wanted` is granted to every user but the owner, whatever their groups.
    pub fn allows_anyone(&self, wanted: u32) -> bool {
        // The mask is an entry too, and limits the others in the same way.
        let mut entries = self.0.iter().filter(|entry| entry.tag != USER_OWNER);
        entries.all(|entry| u32::from(entry.perm) & wanted == wanted)
    }

    /// Returns the text form of acl(5), with numeric ids.
    pub fn to_text(&self) -> String {
        self.0.iter().copied().map(Entry::to_line).collect()
    }

    /// Builds an ACL from `mode`, named users as (uid, permissions) pairs, and their `mask`.
    #[must_use]
    pub fn of_users(mode: u32, users: &[(u32, u16)], mask: u16) -> Self {
        let mut entries =
            vec![Entry { tag: USER_OWNER, perm: (mode >> 6 & 7) as u16, id: UNDEFINED_ID }];
        entries.extend(users.iter().map(|(id, perm)| Entry { tag: USER, perm: *perm, id: *id }));
        entries.push(Entry { tag: GROUP_OWNER, perm: (mode >> 3 & 7) as u16, id: UNDEFINED_ID });
        if !users.is_empty() {
            entries.push(Entry { tag: MASK, perm: mask, id: UNDEFINED_ID });
        }
        entries.push(Entry { tag: OTHER, perm: (mode & 7) as u16, id: UNDEFINED_ID });
        Self(entries)
    }
}

/// Reduces the group's and others' permissions in `mode` to those that every user has under
/// `access`, an encoded ACL, or under `mode` itself if there is none. An invalid ACL leaves none.
///
/// Use the result for a copy of a file that cannot keep the original's group or ACL, so that the
/// copy grants nobody more than the original did.
pub fn common_mode(mode: u32, access: Option<&[u8]>) -> u32 {
    let acl = match access {
        Some(encoded) => Acl::parse(encoded),
        None => Some(Acl::of_mode(mode)),
    };
    let is_common = |bit: &u32| acl.as_ref().is_some_and(|acl| acl.allows_anyone(*bit));
    let common: u32 = [READ, WRITE, EXECUTE].into_iter().map(u32::from).filter(is_common).sum();
    // Keep the owner's and the special bits, and limit the group's and the others' to `common`.
    mode & (!0o077 | common << 3 | common)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_acl_format_round_trips() {
        // setfacl -m u:1000:rw, on a file of mode 0640 (getfattr -e hex).
        let hex = "0200000001000600ffffffff02000600e803000004000400ffffffff10000600ffffffff20000000ffffffff";
        let bytes: Vec<u8> = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
            .collect();
        let acl = Acl::parse(&bytes).unwrap();
        assert_eq!(acl.to_bytes(), bytes);
        assert_eq!(acl, Acl::of_users(0o640, &[(1000, 6)], 6));
        assert_eq!((acl.mode(), acl.is_minimal()), (0o660, false));
    }

    #[test]
    fn invalid_acl_is_rejected() {
        let good = Acl::of_users(0o750, &[(1, 7), (2, 5)], 7);
        assert!(Acl::parse(&good.to_bytes()).is_some());
        assert!(Acl::parse(&VERSION.to_le_bytes()).unwrap().is_empty());

        let broken = |change: &dyn Fn(&mut Vec<Entry>)| {
            let mut entries = good.0.clone();
            change(&mut entries);
            Acl::parse(&Acl(entries).to_bytes())
        };
        assert_eq!(broken(&|e| e.swap(1, 2)), None, "unsorted");
        assert_eq!(broken(&|e| e.retain(|entry| entry.tag != MASK)), None, "users without a mask");
        assert_eq!(broken(&|e| e.retain(|entry| entry.tag != USER_OWNER)), None, "no owner");
        assert_eq!(broken(&|e| e[1].perm = 8), None, "invalid permission bits");
        assert_eq!(broken(&|e| e[1].id = e[2].id), None, "duplicate user");
        assert_eq!(broken(&|e| e[1].tag = 3), None, "unknown tag");

        for value in [&b""[..], b"\x02\0\0", b"\x01\0\0\0", b"\x02\0\0\0\x01"] {
            assert_eq!(Acl::parse(value), None);
        }
    }

    #[test]
    fn first_matching_class_decides() {
        let bits = Acl::of_mode(0o640);
        let ann = (1, &[10][..]);
        let bob = (2, &[20, 10][..]);
        let eve = (3, &[30][..]);
        assert!(bits.allows(ann, (1, 10), 6) && bits.allows(bob, (1, 10), 4));
        assert!(!bits.allows(bob, (1, 10), 2) && !bits.allows(eve, (1, 10), 4));
        // The bits for others do not apply to the owner.
        assert!(!Acl::of_mode(0o007).allows(ann, (1, 10), 4));
        assert!(!Acl::of_mode(0o707).allows(bob, (1, 10), 4));

        let list = Acl::of_users(0o600, &[(3, 6)], 4);
        assert!(list.allows(eve, (1, 10), 4), "the named user entry applies");
        assert!(!list.allows(eve, (1, 10), 2), "the mask denies write");

        let mut two = Acl::of_users(0o600, &[(9, 0)], 7);
        let group = |id, perm| Entry { tag: GROUP, perm, id };
        two.0.splice(3..3, [group(10, 4), group(20, 2)]);
        assert!(two.is_valid());
        assert!(two.allows(bob, (1, 40), 4) && two.allows(bob, (1, 40), 2));
        assert!(!two.allows(bob, (1, 40), 6), "group permissions are not combined");
    }

    #[test]
    fn chmod_sets_mask_and_default_acl_limits_mode() {
        let mut acl = Acl::of_users(0o770, &[(5, 7)], 7);
        acl.set_mode(0o640);
        assert_eq!((acl.mode(), acl.perm(GROUP_OWNER), acl.perm(MASK)), (0o640, Some(7), Some(4)));
        let made = Acl::of_users(0o775, &[(5, 7)], 7).inherited(0o644);
        assert_eq!((made.mode(), made.perm(MASK), made.perm(USER)), (0o644, Some(4), Some(7)));
        let minimal = Acl::of_users(0o750, &[], 0);
        assert!(minimal.is_minimal() && minimal.inherited(0o666).mode() == 0o640);
    }
}
