//! An in-memory copy of a directory tree.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Directory entries by relative path, with parents before their children. The default is an empty directory.
#[derive(Clone, Default)]
pub struct Tree(Vec<(PathBuf, Entry)>);

#[derive(Clone)]
enum Entry {
    Directory,
    File(Vec<u8>),
    Link(PathBuf),
}

impl Tree {
    /// Recursively reads the directory `root` into memory.
    pub fn read(root: &Path) -> io::Result<Self> {
        let (mut entries, mut pending) = (Vec::new(), vec![PathBuf::new()]);
        while let Some(directory) = pending.pop() {
            for child in fs::read_dir(root.join(&directory))? {
                let child = child?;
                let (path, kind) = (directory.join(child.file_name()), child.file_type()?);
                let entry = if kind.is_dir() {
                    pending.push(path.clone());
                    Entry::Directory
                } else if kind.is_symlink() {
                    Entry::Link(fs::read_link(child.path())?)
                } else {
                    Entry::File(fs::read(child.path())?)
                };
                entries.push((path, entry));
            }
        }
        Ok(Self(entries))
    }

    /// Replaces the directory `root` with this tree.
    pub fn write(&self, root: &Path) -> io::Result<()> {
        if root.exists() {
            fs::remove_dir_all(root)?;
        }
        fs::create_dir_all(root)?;
        self.0.iter().try_for_each(|(path, entry)| match entry {
            Entry::Directory => fs::create_dir(root.join(path)),
            Entry::File(content) => fs::write(root.join(path), content),
            Entry::Link(target) => std::os::unix::fs::symlink(target, root.join(path)),
        })
    }
}
