"""The former name of `Exchange`."""

from tidelog.client.exchange import Exchange

Connection = Exchange
