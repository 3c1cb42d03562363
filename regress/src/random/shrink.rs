//! Makes a statement that differs as small as it can be.

/// So many smaller statements are tried before the smallest so far is shown.
const MAX_TRIALS: usize = 1000;

/// What still differs after parts of it were left out, and how.
pub fn smallest<T, D>(
    mut whole: T,
    mut difference: D,
    shrunk: impl Fn(&T) -> Vec<T>,
    differs: impl Fn(&T) -> anyhow::Result<Option<D>>,
) -> anyhow::Result<(T, D)> {
    let mut candidates = shrunk(&whole).into_iter();
    for _ in 0..MAX_TRIALS {
        let Some(candidate) = candidates.next() else { break };
        if let Some(still) = differs(&candidate)? {
            candidates = shrunk(&candidate).into_iter();
            (whole, difference) = (candidate, still);
        }
    }
    Ok((whole, difference))
}
