//! Record batches: encoding, decoding and compression.

mod codecs;
mod golden;
mod malformed;
mod roundtrip;
