//! Delivers Borough's change events to webhooks and Kafka.
