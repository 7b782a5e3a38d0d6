//! A minimal SHA-256 for comparing large values with the digests in fixtures. Not for cryptographic use.

/// Returns the digest of `bytes` in hexadecimal.
pub(crate) fn hex(bytes: &[u8]) -> String {
    let constants = fractions::<64>(f64::cbrt);
    let mut state = fractions::<8>(f64::sqrt);
    let mut padded = bytes.to_vec();
    padded.push(0x80);
    padded.resize((padded.len() + 8).next_multiple_of(64) - 8, 0);
    padded.extend((8 * bytes.len() as u64).to_be_bytes());
    for block in padded.as_chunks::<64>().0 {
        compress(&mut state, block, &constants);
    }
    state.map(|word| format!("{word:08x}")).concat()
}

/// Derives the SHA-256 constants: the first 32 fractional bits of a root of each of the first `N` primes.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a fraction times 2^32 fits in a u32")]
fn fractions<const N: usize>(root: fn(f64) -> f64) -> [u32; N] {
    let is_prime = |number: &u32| (2..*number).take_while(|d| d * d <= *number).all(|d| !number.is_multiple_of(d));
    let mut primes = (2..).filter(is_prime).map(f64::from);
    std::array::from_fn(|_| primes.next().map_or(0, |prime| (root(prime).fract() * 2_f64.powi(32)) as u32))
}

fn compress(state: &mut [u32], block: &[u8; 64], constants: &[u32]) {
    let mut words: Vec<u32> = block.as_chunks::<4>().0.iter().map(|word| u32::from_be_bytes(*word)).collect();
    for index in 16..64 {
        let w15 = words[index - 15];
        let w2 = words[index - 2];
        let sigma0 = w15.rotate_right(7) ^ w15.rotate_right(18) ^ (w15 >> 3);
        let sigma1 = w2.rotate_right(17) ^ w2.rotate_right(19) ^ (w2 >> 10);
        words.push(words[index - 16].wrapping_add(sigma0).wrapping_add(words[index - 7]).wrapping_add(sigma1));
    }
    let mut work = state.to_vec();
    for (word, constant) in words.iter().zip(constants) {
        let a = work[0];
        let e = work[4];
        let sum1 = e.rotate_right(6) ^ e.rotate_right(11) ^ e.rotate_right(25);
        let choice = (e & work[5]) ^ (!e & work[6]);
        let temp1 = [work[7], sum1, choice, *constant, *word].into_iter().fold(0, u32::wrapping_add);
        let sum0 = a.rotate_right(2) ^ a.rotate_right(13) ^ a.rotate_right(22);
        let majority = (a & work[1]) ^ (a & work[2]) ^ (work[1] & work[2]);
        work.rotate_right(1);
        work[4] = work[4].wrapping_add(temp1);
        work[0] = temp1.wrapping_add(sum0).wrapping_add(majority);
    }
    for (sum, word) in state.iter_mut().zip(work) {
        *sum = sum.wrapping_add(word);
    }
}
