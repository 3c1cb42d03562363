//! Sums of digests, which show where two sets of rows differ without sending the rows.

use std::collections::{BTreeMap, BTreeSet};

/// The low bits of a row's digest.
pub type Bucket = u16;

/// How many rows of one side are held in memory at a time, unless one bucket has more.
const ROWS_IN_A_BATCH: u64 = 200_000;

/// The bucket of the row with this digest.
pub fn bucket_of(digest: i64) -> Bucket {
    digest as Bucket
}

/// The number of rows and the sum of their digests, for each bucket that has rows.
#[derive(Debug, Default)]
pub struct Sums(BTreeMap<Bucket, (u64, i128)>);

impl Sums {
    /// Adds what one node has in a bucket.
    pub fn add(&mut self, bucket: Bucket, rows: u64, digests: i128) {
        let sums = self.0.entry(bucket).or_default();
        *sums = (sums.0 + rows, sums.1 + digests);
    }

    fn rows_in(&self, bucket: Bucket) -> u64 {
        self.0.get(&bucket).map_or(0, |(rows, _)| *rows)
    }
}

/// The buckets in which two sides differ, in batches whose rows can be read at once.
pub fn differing(left: &Sums, right: &Sums) -> Vec<Vec<Bucket>> {
    let all: BTreeSet<_> = left.0.keys().chain(right.0.keys()).copied().collect();
    let (mut batches, mut room) = (Vec::<Vec<Bucket>>::new(), 0);
    for bucket in all.into_iter().filter(|bucket| left.0.get(bucket) != right.0.get(bucket)) {
        let rows = left.rows_in(bucket).max(right.rows_in(bucket));
        match batches.last_mut() {
            Some(batch) if rows <= room => batch.push(bucket),
            _ => {
                batches.push(vec![bucket]);
                room = ROWS_IN_A_BATCH;
            }
        }
        room = room.saturating_sub(rows);
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sums(buckets: &[(Bucket, u64, i128)]) -> Sums {
        let mut sums = Sums::default();
        buckets.iter().for_each(|(bucket, rows, digests)| sums.add(*bucket, *rows, *digests));
        sums
    }

    #[test]
    fn the_sums_of_several_nodes_are_compared_together() {
        let spread = sums(&[(1, 1, 10), (1, 2, -3), (2, 1, 5), (4, 1, 9)]);
        let whole = sums(&[(1, 3, 7), (2, 1, 6), (3, 1, 8)]);
        assert_eq!(differing(&spread, &whole), [[2, 3, 4]]);
    }

    #[test]
    fn a_batch_has_a_bounded_number_of_rows() {
        let large = sums(&[(1, 150_000, 1), (2, 50_000, 1), (3, 1, 1), (4, 900_000, 1), (5, 1, 1)]);
        assert_eq!(differing(&Sums::default(), &large), [vec![1, 2], vec![3], vec![4], vec![5]]);
    }

    #[test]
    fn a_negative_digest_has_the_bucket_that_sql_gives_it() {
        assert_eq!(i64::from(bucket_of(-2)), -2 & i64::from(Bucket::MAX));
    }
}
