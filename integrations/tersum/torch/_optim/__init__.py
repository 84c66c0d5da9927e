"""Provides optimizers for training over slow links: DeMo and MuonAdamW."""
