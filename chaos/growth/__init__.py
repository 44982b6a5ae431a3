"""The scenario `growth`, which moves a cluster to other machines under load and faults."""
