//! The path of an entry in a tree that is copied.

use std::rc::Rc;

/// A path from the top of a tree. It shares its directories with their other entries, so its size
/// does not grow with its depth.
#[derive(Clone, Default)]
pub struct TreePath {
    /// The last name, or `None` for the top.
    last: Option<Rc<Component>>,
}

struct Component {
    parent: TreePath,
    name: Vec<u8>,
}

impl TreePath {
    #[must_use]
    pub fn join(&self, name: &[u8]) -> Self {
        let component = Component { parent: self.clone(), name: name.to_vec() };
        Self { last: Some(Rc::new(component)) }
    }

    /// Returns the names, separated by slashes. The top has none.
    pub fn to_bytes(&self) -> Vec<u8> {
        let components = std::iter::successors(self.last.as_deref(), |component| {
            component.parent.last.as_deref()
        });
        let mut names: Vec<&[u8]> = components.map(|component| component.name.as_slice()).collect();
        names.reverse();
        names.join(&b'/')
    }
}
