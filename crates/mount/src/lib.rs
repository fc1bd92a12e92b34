//! Mounts a MinFS cluster as a POSIX file system, through FUSE.
