//! The local files and the output of the tests of commands.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::{Arc, Mutex};

/// The sorted names in a local directory, including hidden ones.
pub fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

/// A local directory, or a test that has one.
pub trait LocalFiles {
    fn directory(&self) -> &Path;

    fn local(&self, name: &str) -> String {
        format!("{}/{name}", self.directory().display())
    }

    /// Writes a local file and returns its path.
    fn write(&self, name: &str, content: &str) -> String {
        let path = self.directory().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        self.local(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory().join(name)).unwrap()
    }

    fn names(&self) -> Vec<String> {
        names_in(self.directory())
    }
}

impl LocalFiles for Path {
    fn directory(&self) -> &Path {
        self
    }
}

/// Collects what its clones are given to write.
#[derive(Clone, Default)]
pub struct Sink(Arc<Mutex<Vec<u8>>>);

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Sink {
    pub fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}
