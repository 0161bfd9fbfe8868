//! Checks the bank workload: each transfer between two keys is atomic, and the total balance is constant.
//!
//! There are two checks. [`linear::check`](crate::check::linear::check) verifies the timed operations against
//! a model of the bank. The ledger (the balances at every revision, rebuilt from a complete watch) verifies
//! that each serializable read saw a past state.

use std::collections::{BTreeMap, HashMap};

use crate::check::linear::{Model, Timed};

/// The state of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Account {
    /// The account's balance.
    pub balance: i64,
    /// The unique number of the transfer that last wrote the account.
    pub writer: u64,
    /// The revision of the last write.
    pub revision: i64,
}

/// A client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Writes two accounts if neither has changed since it was read. Otherwise reads both.
    Transfer {
        /// The indexes of the accounts.
        accounts: [usize; 2],
        /// The expected mod revision of each account.
        expected: [i64; 2],
        /// The new balance of each account.
        balances: [i64; 2],
        /// The number of this transfer.
        number: u64,
    },
    /// Reads all accounts atomically.
    Audit,
}

/// The store's response. `revision` is taken from the response header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The transfer was committed.
    Moved {
        /// The revision of the transfer.
        revision: i64,
    },
    /// The request only read accounts.
    Unchanged {
        /// The newest revision.
        revision: i64,
        /// The two accounts of a failed transfer, or all accounts for an audit.
        accounts: Vec<Account>,
    },
}

/// A request and its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The request.
    pub action: Action,
    /// The response, or `None` if the outcome is unknown.
    pub reply: Option<Reply>,
}

/// The state of all accounts at one revision.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Bank {
    /// The newest revision.
    pub revision: i64,
    /// The accounts, by index.
    pub accounts: Vec<Account>,
}

impl Bank {
    /// Creates a bank whose accounts were all opened at `revision` with the same balance.
    pub fn open(accounts: usize, balance: i64, revision: i64) -> Self {
        Self { revision, accounts: vec![Account { balance, writer: 0, revision }; accounts] }
    }

    /// Returns the total balance.
    pub fn sum(&self) -> i64 {
        self.accounts.iter().map(|account| account.balance).sum()
    }

    fn pair(&self, [one, other]: [usize; 2]) -> Option<[Account; 2]> {
        Some([*self.accounts.get(one)?, *self.accounts.get(other)?])
    }
}

impl Model for Bank {
    type State = Bank;
    type Call = Call;

    fn initial(&self) -> Bank {
        self.clone()
    }

    fn step(&self, bank: &Bank, call: &Call) -> Option<Bank> {
        let seen = |held: &[Account]| match &call.reply {
            None => true,
            Some(Reply::Unchanged { revision, accounts }) => *revision == bank.revision && accounts == held,
            Some(Reply::Moved { .. }) => false,
        };
        let Action::Transfer { accounts, expected, balances, number } = call.action else {
            return seen(&bank.accounts).then(|| bank.clone());
        };
        let held = bank.pair(accounts)?;
        if held.map(|account| account.revision) != expected {
            return seen(&held).then(|| bank.clone());
        }
        let revision = bank.revision + 1;
        let moved = call.reply.as_ref().is_none_or(|reply| *reply == Reply::Moved { revision });
        moved.then(|| {
            let mut after = Bank { revision, accounts: bank.accounts.clone() };
            for (at, balance) in accounts.into_iter().zip(balances) {
                after.accounts[at] = Account { balance, writer: number, revision };
            }
            after
        })
    }
}

/// One watch response: the index and new state of each changed account.
pub type AccountChanges = Vec<(usize, Account)>;

/// A violation in the ledger, or in a client's observations.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// Revisions are not consecutive, or one was split across responses.
    #[error("revision {after} is followed by {revision}")]
    Gap {
        /// The last revision before the gap.
        after: i64,
        /// The first revision after the gap.
        revision: i64,
    },
    /// A revision does not contain exactly the two writes of one transfer.
    #[error("revision {revision} holds {delivered:?}")]
    Torn {
        /// The revision.
        revision: i64,
        /// The writes in the revision.
        delivered: AccountChanges,
    },
    /// The total balance changed.
    #[error("the total balance is {sum} at revision {revision}, but was {before} initially")]
    Sum {
        /// The revision.
        revision: i64,
        /// The total balance at the revision where it changed.
        sum: i64,
        /// The initial total.
        before: i64,
    },
    /// An acknowledged transfer is missing.
    #[error("transfer {number} was acknowledged at revision {revision}, but the ledger has it at {found:?}")]
    Lost {
        /// The transfer's number.
        number: u64,
        /// The revision in the response.
        revision: i64,
        /// The transfer's revision in the ledger, if any.
        found: Option<i64>,
    },
    /// A read returned a state that never existed.
    #[error("at revision {revision} there was {truth:?}, a read saw {seen:?}")]
    NeverWas {
        /// The revision.
        revision: i64,
        /// The state according to the ledger.
        truth: Option<Vec<Account>>,
        /// The state that the read returned.
        seen: Vec<Account>,
    },
}

/// The state of the bank at every revision.
#[derive(Clone, Debug)]
pub struct Ledger {
    states: BTreeMap<i64, Bank>,
    transfers: HashMap<u64, i64>,
}

impl Ledger {
    /// Builds and validates the ledger from a watch that started right after the accounts were opened.
    pub fn new(opened: &Bank, responses: impl IntoIterator<Item = AccountChanges>) -> Result<Self, Fault> {
        let mut ledger =
            Self { states: BTreeMap::from([(opened.revision, opened.clone())]), transfers: HashMap::new() };
        let mut bank = opened.clone();
        for response in responses {
            for delivered in response.chunk_by(|one, other| one.1.revision == other.1.revision) {
                ledger.transfer(&mut bank, delivered)?;
                if bank.sum() != opened.sum() {
                    let (revision, sum, before) = (bank.revision, bank.sum(), opened.sum());
                    return Err(Fault::Sum { revision, sum, before });
                }
                ledger.states.insert(bank.revision, bank.clone());
            }
        }
        Ok(ledger)
    }

    fn transfer(&mut self, bank: &mut Bank, delivered: &[(usize, Account)]) -> Result<(), Fault> {
        let torn = |revision| Fault::Torn { revision, delivered: delivered.to_vec() };
        let [(one, first), (other, second)] = delivered else {
            let revision = delivered.first().map_or(bank.revision, |(_, account)| account.revision);
            return Err(torn(revision));
        };
        let revision = first.revision;
        if revision != bank.revision + 1 {
            return Err(Fault::Gap { after: bank.revision, revision });
        }
        let known = *one < bank.accounts.len() && *other < bank.accounts.len();
        let again = self.transfers.insert(first.writer, revision).is_some();
        if !known || again || one == other || first.writer != second.writer {
            return Err(torn(revision));
        }
        bank.revision = revision;
        (bank.accounts[*one], bank.accounts[*other]) = (*first, *second);
        Ok(())
    }

    /// Returns the number of transfers.
    pub fn len(&self) -> usize {
        self.transfers.len()
    }

    /// Whether no money was moved.
    pub fn is_empty(&self) -> bool {
        self.transfers.is_empty()
    }

    /// Checks that the ledger contains every acknowledged transfer.
    pub fn holds_all(&self, history: &[Timed<Call>]) -> Result<(), Fault> {
        for timed in history {
            let (Action::Transfer { number, .. }, Some(Reply::Moved { revision })) =
                (&timed.call.action, &timed.call.reply)
            else {
                continue;
            };
            let (number, revision, found) = (*number, *revision, self.transfers.get(number).copied());
            if found != Some(revision) {
                return Err(Fault::Lost { number, revision, found });
            }
        }
        Ok(())
    }

    /// Checks that a serializable read matches the state at its revision.
    pub fn is_past(&self, revision: i64, seen: &[Account]) -> Result<(), Fault> {
        let truth = self.states.get(&revision).map(|bank| bank.accounts.clone());
        if truth.as_deref() == Some(seen) {
            return Ok(());
        }
        Err(Fault::NeverWas { revision, truth, seen: seen.to_vec() })
    }

    /// Resolves operations with an unknown outcome. Transfers in the ledger are marked as committed at some
    /// time after their invocation. The others are dropped.
    pub fn tighten(&self, history: Vec<Timed<Call>>) -> Vec<Timed<Call>> {
        let settle = |mut timed: Timed<Call>| match (timed.call.reply.is_some(), timed.call.action) {
            (true, _) => Some(timed),
            (false, Action::Transfer { number, .. }) => {
                let revision = self.transfers.get(&number).copied()?;
                timed.call.reply = Some(Reply::Moved { revision });
                Some(timed)
            }
            (false, Action::Audit) => None,
        };
        history.into_iter().filter_map(settle).collect()
    }
}
