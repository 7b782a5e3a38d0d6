//! Keeps a forked child process from running the destructors of its parent's values.
//!
//! A child has only the thread that called `fork`. A destructor could wait forever for a lock that another thread held,
//! or change the files and sockets that the child shares with its parent.

use std::ops::{Deref, DerefMut};
use std::{fmt, mem, process};

/// A value that only the process that created it drops. A forked child leaks its copy.
///
/// Creating and dropping one each take a system call.
#[derive(Clone)]
pub(crate) struct ProcessLocal<T> {
    /// `None` only during the drop.
    value: Option<T>,
    process_id: u32,
}

impl<T> ProcessLocal<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: Some(value), process_id: process::id() }
    }

    /// Returns whether the current process is a fork of the one that created the value.
    pub(crate) fn is_inherited(&self) -> bool {
        process::id() != self.process_id
    }
}

impl<T> Deref for ProcessLocal<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.value.as_ref().expect("the value is only taken during the drop")
    }
}

impl<T> DerefMut for ProcessLocal<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().expect("the value is only taken during the drop")
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if self.is_inherited() {
            mem::forget(self.value.take());
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for ProcessLocal<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}
