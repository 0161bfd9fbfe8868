//! A simple deterministic mutation fuzzer for `make test`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// Maximum input size: enough for every kind of record, and small enough to be fast.
const INPUT_BYTES_MAX: usize = 4096;
/// Maximum number of mutations per input.
const CHANGES_MAX: usize = 6;
/// Boundary values that tend to overflow lengths and sums.
const EDGES: [u64; 8] = [0, 1, 0x7f, 0xff, 0x7fff_ffff, 0xffff_ffff, i64::MAX as u64, u64::MAX];

/// Number of inputs per target, unless the time limit is reached first.
const MUTATIONS: usize = 10_000;
/// Time limit per target.
const TIME: Duration = Duration::from_secs(1);
/// Time limit per target in a soak run.
const TIME_SOAKING: Duration = Duration::from_secs(10);

/// Runs `target` on the seeds and then on deterministic mutations of them. A number in `KONTIKI_SOAK` selects
/// different mutations.
///
/// # Panics
///
/// Panics if the target panics. The message includes the input.
pub fn fuzz(seeds: Vec<Vec<u8>>, target: &dyn Fn(&[u8])) {
    let run = |input: &[u8]| {
        let outcome = catch_unwind(AssertUnwindSafe(|| target(input)));
        assert!(outcome.is_ok(), "the target panicked on b\"{}\"", input.escape_ascii());
    };
    assert!(!seeds.is_empty(), "the target has no seeds");
    seeds.iter().for_each(|seed| run(seed));
    let (number, most, time) = match std::env::var("KONTIKI_SOAK") {
        Ok(number) => (number.parse().expect("KONTIKI_SOAK is a number"), usize::MAX, TIME_SOAKING),
        Err(_) => (1, MUTATIONS, TIME),
    };
    let mut mutator = Mutator::new(number, seeds);
    let (begin, mut done) = (Instant::now(), 0);
    while done < most && begin.elapsed() < time {
        run(&mutator.input());
        done += 1;
    }
    println!("{done} mutations in {:?}", begin.elapsed());
}

/// Generates inputs by mutating seeds.
struct Mutator {
    rng: StdRng,
    seeds: Vec<Vec<u8>>,
}

impl Mutator {
    /// Creates a mutator whose output is determined by `number` and `seeds`.
    fn new(number: u64, mut seeds: Vec<Vec<u8>>) -> Self {
        seeds.push(Vec::new());
        Self { rng: StdRng::seed_from_u64(number), seeds }
    }

    fn input(&mut self) -> Vec<u8> {
        let mut input = self.seed();
        for _ in 0..self.rng.random_range(1..=CHANGES_MAX) {
            self.change(&mut input);
        }
        input.truncate(INPUT_BYTES_MAX);
        input
    }

    fn seed(&mut self) -> Vec<u8> {
        self.seeds.choose(&mut self.rng).cloned().unwrap_or_default()
    }

    fn at(&mut self, input: &[u8]) -> usize {
        self.rng.random_range(0..=input.len())
    }

    fn change(&mut self, input: &mut Vec<u8>) {
        let at = self.at(input);
        match self.rng.random_range(0..8) {
            0 if at < input.len() => input[at] ^= 1 << self.rng.random_range(0..8),
            1 if at < input.len() => input[at] = self.rng.random(),
            2 => input.truncate(at),
            3 => {
                let upto = self.at(input);
                input.drain(at.min(upto)..at.max(upto));
            }
            4 => {
                let upto = self.at(input);
                let part = input[at.min(upto)..at.max(upto)].to_vec();
                input.splice(at..at, part);
            }
            5 => {
                let number = *EDGES.choose(&mut self.rng).unwrap_or(&0);
                let width = *[1, 4, 8].choose(&mut self.rng).unwrap_or(&1);
                let upto = input.len().min(at + width);
                input.splice(at..upto, number.to_le_bytes()[..width].to_vec());
            }
            6 => {
                let other = self.seed();
                let (from, upto) = (self.at(&other), self.at(&other));
                input.splice(at..at, other[from.min(upto)..from.max(upto)].to_vec());
            }
            _ => input.insert(at, self.rng.random()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "the target panicked on")]
    fn a_panic_that_no_seed_causes_is_found() {
        fuzz(vec![b"some seed".to_vec()], &|input| assert_eq!(input, b"some seed"));
    }

    #[test]
    fn the_same_seed_generates_the_same_inputs() {
        let inputs = |number| {
            let mut mutator = Mutator::new(number, vec![b"some seed".to_vec()]);
            (0..50).map(|_| mutator.input()).collect::<Vec<_>>()
        };
        assert_eq!(inputs(1), inputs(1));
        assert_ne!(inputs(1), inputs(2));
    }
}
