module slotkeeper

go 1.22
