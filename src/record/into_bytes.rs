//! The types that a record accepts as a key or value.

use std::borrow::Cow;

use bytes::Bytes;

/// A key, value or header value of a [`Record`](super::Record).
///
/// A reference is borrowed, and a `String` or `Vec<u8>` is moved. An array or shared [`Bytes`] is copied to the heap,
/// which passing a reference avoids.
pub trait IntoBytes<'a> {
    /// Returns the bytes.
    fn into_cow(self) -> Cow<'a, [u8]>;
}

impl<'a, T: AsRef<[u8]> + ?Sized> IntoBytes<'a> for &'a T {
    #[inline]
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Borrowed(T::as_ref(self))
    }
}

impl<'a, T: AsRef<[u8]> + ?Sized> IntoBytes<'a> for &'a mut T {
    #[inline]
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Borrowed(T::as_ref(self))
    }
}

impl<'a> IntoBytes<'a> for Vec<u8> {
    #[inline]
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Owned(self)
    }
}

impl<'a> IntoBytes<'a> for String {
    #[inline]
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Owned(self.into_bytes())
    }
}

impl<'a> IntoBytes<'a> for Box<[u8]> {
    #[inline]
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Owned(self.into_vec())
    }
}

impl<'a> IntoBytes<'a> for Bytes {
    #[inline]
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Owned(self.into())
    }
}

impl<'a, const N: usize> IntoBytes<'a> for [u8; N] {
    #[inline]
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Owned(self.to_vec())
    }
}

impl<'a> IntoBytes<'a> for Cow<'a, [u8]> {
    #[inline]
    fn into_cow(self) -> Cow<'a, [u8]> {
        self
    }
}
