//! Simulates the Rust client against the broker, in one thread and without sockets. The simulated
//! network delays, drops and refuses connections according to a seed. `VELA_SIM_SEED=N` repeats one
//! run, and `VELA_SIM_SEEDS=N` performs N runs.

mod network;
mod sends;
