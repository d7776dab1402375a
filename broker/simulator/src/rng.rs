//! A small generator of numbers from a seed (SplitMix64).

/// A deterministic random number generator: the same seed yields the same numbers.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5851_f42d_4c95_7f2d)
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number below `n`, which must be at least 1.
    pub fn below(&mut self, n: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(n)) >> 64) as u64
    }

    /// Returns a random number in `low..=high`.
    pub fn range(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns `true` with a probability of one in `n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        if from.is_empty() {
            None
        } else {
            Some(from[self.below(from.len() as u64) as usize])
        }
    }
}

/// The number in an environment variable. Panics if it holds anything else: the wrong seeds would run.
fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    let parsed = text.parse();
    Some(parsed.unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")))
}

/// The seeds of a randomized test: the one in `VELA_SIM_SEED`, or else those from `VELA_SIM_FROM` (0) on. Their number
/// is `VELA_SIM_SEEDS`, or the usual number times `VELA_SIM_TIMES`. Without either it is a tenth of the usual number,
/// so that a plain `cargo test` is quick.
pub fn seeds(usual: u64) -> std::ops::Range<u64> {
    if let Some(seed) = number("VELA_SIM_SEED") {
        return seed..seed + 1;
    }
    let from = number("VELA_SIM_FROM").unwrap_or(0);
    let count = number("VELA_SIM_TIMES").map_or(usual.div_ceil(10), |times| usual * times);
    from..from + number("VELA_SIM_SEEDS").unwrap_or(count)
}

/// Returns [`seeds`], plus the `regressions` seeds that once found a bug and `fresh` seeds that
/// differ in each run. The extra seeds are added only if `VELA_SIM_TIMES` determines the number of
/// seeds.
pub fn seeds_with_fresh(usual: u64, regressions: &[u64], fresh: u64) -> Vec<u64> {
    let mut all = Vec::from_iter(seeds(usual));
    let is_set = |name| number(name).is_some();
    if is_set("VELA_SIM_TIMES") && !is_set("VELA_SIM_SEED") && !is_set("VELA_SIM_SEEDS") {
        let from = std::time::UNIX_EPOCH.elapsed().unwrap().as_micros() as u64;
        all.extend(regressions);
        all.extend(from..from + fresh);
    }
    all
}
