//! Hands the values of an `update` to Python, which calls the user's function itself.
//!
//! An exiting interpreter ends a daemon thread by unwinding it, which crashes in Rust's frames. So
//! the client's loop runs on a thread of its own, where it can wait for each answer.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::mpsc;
use std::task::{Context, Poll};
use std::thread;

use futures_channel::oneshot;
use kvstore::client::{AsyncClient, Bytes, Update};
use pyo3::prelude::*;

use crate::call::{Call, thread_waker};
use crate::errors::{Failure, Result};
use crate::owned::Owned;
use crate::values::Data;

#[derive(IntoPyObject)]
enum Step {
    Asks(Question),
    Stored(Option<Data>),
}

/// The call that waits for the next step. Dropping that call cancels the update.
type Caller = oneshot::Sender<Result<Step>>;

/// A value for which the update needs the result of the user's function.
#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Question {
    #[pyo3(get)]
    old: Option<Data>,
    answers: Owned<mpsc::Sender<(Option<Data>, Caller)>>,
}

#[pymethods]
impl Question {
    fn answer(&self, new: Option<Data>) -> Result<Call> {
        let answers = self.answers.take()?.ok_or_else(Failure::closed)?;
        Ok(next_step(move |caller| answers.send((new, caller)).map_err(|_| Failure::closed())))
    }

    /// Ends the update, unless this question has been answered.
    fn cancel(&self) {
        drop(self.answers.take());
    }
}

pub(crate) fn begin(client: AsyncClient, key: Data) -> Call {
    next_step(|caller| {
        let builder = thread::Builder::new().name("kv-update".to_owned());
        builder.spawn(move || run(&client, key, caller)).map_err(PyErr::from)?;
        Ok(())
    })
}

fn next_step(resume: impl FnOnce(Caller) -> Result<()> + Send + 'static) -> Call {
    Call::new(async {
        let (caller, step) = oneshot::channel();
        resume(caller)?;
        step.await.map_err(|_| Failure::closed())?
    })
}

fn run(client: &AsyncClient, key: Data, caller: Caller) {
    let caller = RefCell::new(Some(caller));
    let change = |old: Option<&[u8]>| -> Result<Update<Data>> {
        let (answers, answer) = mpsc::channel();
        let old = old.map(|old| Data(Bytes::copy_from_slice(old)));
        let question = Question { old, answers: Owned::new(answers) };
        drop(caller.take().ok_or_else(Failure::closed)?.send(Ok(Step::Asks(question))));
        let (new, next) = answer.recv().map_err(|_| Failure::closed())?;
        caller.replace(Some(next));
        Ok(new.map_or(Update::Keep, Update::Put))
    };
    let mut update = pin!(client.try_update(key, change));
    let waker = thread_waker();
    let mut context = Context::from_waker(&waker);
    let result = loop {
        if let Poll::Ready(result) = update.as_mut().poll(&mut context) {
            break result;
        }
        if caller.borrow_mut().as_mut().is_none_or(|it| it.poll_canceled(&mut context).is_ready()) {
            return;
        }
        thread::park();
    };
    if let Some(caller) = caller.take() {
        let stored = |update| if let Update::Put(new) = update { Some(new) } else { None };
        drop(caller.send(result.map(|reply| Step::Stored(stored(reply.value)))));
    }
}
