"""Decides where and when the work of a lost worker is redone, and when to give up."""
