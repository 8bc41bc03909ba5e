//! Permits for concurrent connections, TLS handshakes and tunnels.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// One of a limited number of permits. Dropping it returns it.
#[derive(Debug)]
pub(crate) struct Permit(Arc<AtomicUsize>);

impl Permit {
    /// Takes a permit, unless the limit is reached.
    pub(crate) fn take(taken: &Arc<AtomicUsize>, limit: usize) -> Option<Self> {
        // If the limit is exceeded, dropping the permit corrects the count.
        let permit = Self(Arc::clone(taken));
        (taken.fetch_add(1, Relaxed) < limit).then_some(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_are_given_than_there_are_and_each_comes_back() {
        let taken = Arc::default();
        let permits = [(); 2].map(|()| Permit::take(&taken, 2));
        assert!(permits.iter().all(Option::is_some));
        assert!(Permit::take(&taken, 2).is_none());
        drop(permits);
        assert_eq!(taken.load(Relaxed), 0);
        assert!(Permit::take(&taken, 1).is_some());
    }
}
