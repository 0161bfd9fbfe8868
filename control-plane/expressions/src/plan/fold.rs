//! Comprehensions.
//!
//! The loop that all list and map macros expand to.

use super::{Fold, Machine, Step};
use crate::value::{EvalResult, Failure, List, Value};

impl<'a> Machine<'a> {
    #[inline(never)]
    pub(super) fn fold(&mut self, fold: &'a Fold) -> EvalResult<'a> {
        let range = self.evaluate(&fold.range)?;
        let init = self.evaluate(&fold.init)?;
        let accumulator = self.locals.len();
        self.locals.push(Ok(init));
        let ran = self.run(fold, &range, accumulator);
        self.locals.truncate(accumulator + 1);
        let evaluated = ran.and_then(|()| self.evaluate(&fold.result));
        self.locals.truncate(accumulator);
        evaluated
    }

    #[inline(never)]
    fn run(&mut self, fold: &'a Fold, range: &Value<'a>, accumulator: usize) -> Result<(), Failure> {
        match range {
            Value::List(list) => self.over_list(fold, list, accumulator),
            Value::Map(map) => {
                for key in map.keys() {
                    let value = if fold.two {
                        Some(self.meter.read(map.find(&key).map(|value| value.unwrap_or(Value::Null))))
                    } else {
                        None
                    };
                    if !self.iterate(fold, accumulator, Ok(key), value)? {
                        break;
                    }
                }
                Ok(())
            }
            _ => Err(Failure::Overload),
        }
    }

    fn over_list(&mut self, fold: &'a Fold, list: &List<'a>, accumulator: usize) -> Result<(), Failure> {
        for (position, element) in (0i64..).zip(list.iter()) {
            let element = self.meter.read(element);
            let (first, second) =
                if fold.two { (Ok(Value::Int(position)), Some(element)) } else { (element, None) };
            if !self.iterate(fold, accumulator, first, second)? {
                break;
            }
        }
        Ok(())
    }

    /// Runs one iteration. Returns false if the loop should stop.
    #[inline(never)]
    fn iterate(
        &mut self,
        fold: &'a Fold,
        accumulator: usize,
        first: EvalResult<'a>,
        second: Option<EvalResult<'a>>,
    ) -> Result<bool, Failure> {
        self.locals.truncate(accumulator + 1);
        self.locals.push(first);
        self.locals.extend(second);
        if let Value::Bool(false) = self.evaluate(&fold.condition)? {
            return Ok(false);
        }
        let result = self.evaluate(&fold.step);
        if matches!(result, Err(Failure::Cost)) {
            return Err(Failure::Cost);
        }
        // If the loop cannot short-circuit, an error in this iteration is final, because no later element can
        // replace it with a result.
        let lost = result.is_err() && matches!(fold.condition, Step::Constant(_));
        self.locals[accumulator] = result;
        Ok(!lost)
    }
}
