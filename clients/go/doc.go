// Package slotkeeper routes keys by the slot table of a slotkeeper cluster.
//
// Every key belongs to one of 16,384 slots, and the cluster's [Topology] names the owner of each slot. A [Cache] keeps
// the newest topology in memory. A [Worker] is a process that owns slots: it loads their state before it serves them,
// and saves it before the next owner starts.
package slotkeeper
